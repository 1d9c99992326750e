"""Budgets and quotas for programs: `ff.budgets.set("openai", {"tokens": 100_000}, per="tenant", reset="@daily")`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Literal

from flowfabric.client.argument_checks import amounts_of
from flowfabric.client.durations import Duration, milliseconds
from flowfabric.client.rates import parse_rate
from flowfabric.contract import limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.budget import (
    BudgetById,
    BudgetChange,
    BudgetCreate,
    BudgetDelete,
    BudgetExists,
    BudgetList,
    BudgetListUsage,
    BudgetReportUsage,
    BudgetReset,
    BudgetStatus,
    HardBreach,
    Spent,
)
from flowfabric.contract.durations import text_ms
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import Namespace
from flowfabric.contract.limit import OnHardLimit
from flowfabric.contract.quota import (
    QuotaById,
    QuotaChange,
    QuotaCreate,
    QuotaDelete,
    QuotaExists,
    QuotaList,
    QuotaPause,
    QuotaStatus,
)

By = Literal["run", "spender", "task", "time", "value", "execution", "kind"]
"""`execution` and `kind` are the former names of `run` and `task`."""


def reset_fields(reset: str | timedelta, timezone: str) -> dict[str, Any]:
    """Return when a budget is reset, as the contract takes it: so often, or by the clock of a time zone."""
    if not isinstance(reset, str) or (text_ms(reset) is not None and not timezone):
        return {"reset_interval_ms": milliseconds(reset, "reset")}
    return {"resets": reset, "timezone": timezone} if reset or timezone else {}


class Budgets:
    """The budgets of a namespace. They belong to a `Client`."""

    def __init__(self, stores: Stores, namespace: str) -> None:
        self._stores: Stores = stores
        self._namespace: Namespace = Namespace(namespace)

    async def set(
        self,
        name: str,
        hard: Mapping[str, int] | None = None,
        /,
        *,
        soft: Mapping[str, int] | None = None,
        per: str = "",
        reset: str | timedelta = "",
        timezone: str = "",
        on_hard_limit: OnHardLimit = "wait",
    ) -> BudgetStatus:
        """Define the budget of this name, or change it: `set("openai", {"tokens": 100_000})`.

        Dimensions that it had and that are not given stay; a reset that is not given ends.

        `per` names an argument of the tasks that spend: each of its values has the budget for itself. `reset` says when
        usage is forgotten: so often ("1d"), or by the clock of `timezone` ("@daily" is midnight, "@monthly", or cron).

        Refuses: `invalid_input`, `limits_full`. Raises: `Misuse` for another `per` than the budget has.
        """
        fields: dict[str, Any] = {
            "budget_id": name,
            "namespace": self._namespace,
            "hard": amounts_of(hard, "hard"),
            "soft": amounts_of(soft, "soft"),
            "on_hard_limit": on_hard_limit,
            **reset_fields(reset, timezone),
        }
        reply = await self._stores.budget.create(BudgetCreate(per=per, **fields))
        if not isinstance(reply, BudgetExists):
            return await self.describe(name)
        known = await self.describe(name)
        if known.per != per:
            raise Misuse(
                f"budget {name} counts per {known.per or 'nothing'}: delete it to have it count from zero"
            )
        if "resets" not in fields:
            fields.setdefault("reset_interval_ms", 0)
        return await self._stores.budget.change(BudgetChange(**fields))

    async def describe(self, name: str, /) -> BudgetStatus:
        """Read a budget. Refuses: `budget_not_found`."""
        return await self._stores.budget.describe(BudgetById(budget_id=name, namespace=self._namespace))

    async def list(self) -> tuple[BudgetStatus, ...]:
        """Read all budgets, by name."""
        return (await self._stores.budget.list(BudgetList(namespace=self._namespace))).budgets

    async def usage(
        self, name: str, /, *, by: By = "run", most: int = limits.PAGE_DEFAULT
    ) -> tuple[Spent, ...]:
        """Read what was spent from a budget in this period, by run, spender, task, time or value.

        Refuses: `budget_not_found`.
        """
        field = "execution" if by == "run" else "kind" if by == "task" else by
        command = BudgetListUsage(budget_id=name, namespace=self._namespace, by=field, most=most)
        return (await self._stores.budget.list_usage(command)).spent

    async def report(
        self,
        name: str,
        usage: Mapping[str, int],
        /,
        *,
        value: str | None = None,
        spender: str = "",
        report_id: str = "",
    ) -> bool:
        """Count what was spent outside of tasks; return whether there was room: else nothing counts.

        `value` says for which value of the argument, if the budget has `per`. The same `report_id` counts once.
        Refuses: `budget_not_found`, `invalid_input`.
        """
        reply = await self._stores.budget.report_usage(
            BudgetReportUsage(
                budget_id=name,
                namespace=self._namespace,
                usage=amounts_of(usage, "usage"),
                value=value,
                spender=spender,
                report_id=report_id,
            )
        )
        return not isinstance(reply, HardBreach)

    async def reset(self, name: str, /, *, value: str | None = None) -> BudgetStatus:
        """Forget what was used, of one value of the argument or of all. Refuses: `budget_not_found`."""
        command = BudgetReset(budget_id=name, namespace=self._namespace, value=value)
        return await self._stores.budget.reset(command)

    async def delete(self, name: str, /) -> bool:
        """Remove a budget, and return whether there was one; runs that name it wait for a new one."""
        command = BudgetDelete(budget_id=name, namespace=self._namespace)
        return (await self._stores.budget.delete(command)).existed


class Quotas:
    """The quotas of a namespace. They belong to a `Client`."""

    def __init__(self, stores: Stores, namespace: str) -> None:
        self._stores: Stores = stores
        self._namespace: Namespace = Namespace(namespace)

    async def set(
        self, name: str, /, *, max_running: int | None = None, rate: str | None = None
    ) -> QuotaStatus:
        """Define the quota of this name, or change it: `set("gpu", max_running=4, rate="60/m")`.

        That of a task is `kind:<its name>`. Limits that are not given are removed.

        Refuses: `invalid_input`, `limits_full`.
        """
        fields: dict[str, Any] = {"max_running": max_running}
        if rate is not None:
            fields["max_starts"], fields["window_ms"] = parse_rate(rate, "rate")
        create = QuotaCreate(quota_id=name, namespace=self._namespace, **fields)
        if not isinstance(await self._stores.quota.create(create), QuotaExists):
            return await self.describe(name)
        change = QuotaChange(quota_id=name, namespace=self._namespace, lift=True, **fields)
        return await self._stores.quota.change(change)

    async def describe(self, name: str, /) -> QuotaStatus:
        """Read a quota, and the runs that have its slots. Refuses: `quota_not_found`."""
        return await self._stores.quota.describe(QuotaById(quota_id=name, namespace=self._namespace))

    async def list(self) -> tuple[QuotaStatus, ...]:
        """Read all quotas, by name, also those of tasks."""
        return (await self._stores.quota.list(QuotaList(namespace=self._namespace))).quotas

    async def pause(self, name: str, duration: Duration, /) -> QuotaStatus:
        """Let no run start for a while; "0s" opens it again. Refuses: `quota_not_found`."""
        pause_ms = milliseconds(duration, "duration")
        return await self._stores.quota.pause(
            QuotaPause(quota_id=name, namespace=self._namespace, pause_ms=pause_ms)
        )

    async def delete(self, name: str, /) -> bool:
        """Remove a quota, and return whether there was one; that of a task comes back with its next run."""
        command = QuotaDelete(quota_id=name, namespace=self._namespace)
        return (await self._stores.quota.delete(command)).existed
