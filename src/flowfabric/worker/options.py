"""The options of `@app.task`: checks of their types, and the policy fields of the ones that limit a task."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.client.rates import parse_rate
from flowfabric.contract.errors import Misuse
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.policies import ExecutionPolicy, RetryPolicy

Names = str | Iterable[str]
_UNKNOWN: Final = re.compile(r"App\.task\(\) got an unexpected keyword argument '(\w+)'")


class _Option(msgspec.Struct, frozen=True):
    """The type of an option, and its description in an error."""

    kind: type
    what: str


_OPTIONS: Final[Mapping[str, _Option]] = {
    "name": _Option(str, 'text, such as name="refund"'),
    "queue": _Option(str, 'the name of a queue, such as queue="mails"'),
    "lane": _Option(str, 'the name of a queue, such as lane="mails"'),
    "retries": _Option(int, "a number, such as retries=3"),
    "retry": _Option(RetryPolicy, "a RetryPolicy; for a number of retries write retries=3"),
    "retry_on": _Option(Iterable, 'a list of failure categories, such as retry_on=["rate_limited"]'),
    "requires": _Option(Iterable, 'a set of capabilities, such as requires={"gpu"}'),
    "priority": _Option(int, "a number, such as priority=100: higher ones run first"),
    "policy": _Option(ExecutionPolicy, "an ExecutionPolicy; most of it are options of their own"),
    "max_running": _Option(int, "a number, such as max_running=5"),
    "max_concurrency": _Option(int, "a number, such as max_concurrency=5"),
    "max_lost_processes": _Option(int, "a number, such as max_lost_processes=5"),
    "per": _Option(str, 'the name of an argument, such as per="customer"'),
    "quota": _Option(Iterable, 'the name of a quota, such as quota="mail-service"'),
    "budget": _Option(Iterable, 'the name of a budget, such as budget="team-a"'),
    "estimate": _Option(Mapping, 'an amount for each dimension, such as estimate={"tokens": 2000}'),
}


def check_options(kind: str, values: Mapping[str, Any]) -> None:
    """Refuse options of another type than they take.

    Raises: `Misuse` naming the option and its right form.
    """
    for name, value in values.items():
        option = _OPTIONS.get(name)
        if value is not None and option is not None and not isinstance(value, option.kind):
            raise Misuse(f"task {kind}: {name} takes {option.what}, not {value!r}")


def suggest(error: BaseException, options: Iterable[str]) -> str:
    """Return which option was meant, if an error is about one that there is not."""
    found = _UNKNOWN.search(str(error)) if isinstance(error, TypeError) else None
    near = difflib.get_close_matches(found[1], options, 1) if found is not None else []
    return f"; did you mean {near[0]}=?" if near else ""


def policy_fields(
    kind: str,
    arguments: Sequence[str],
    *,
    max_running: int | None,
    rate: str | None,
    run_rate: str | None,
    per: str | None,
    quota: Names | None,
    budget: Names | None,
    estimate: Mapping[str, int] | None,
) -> dict[str, Any]:
    """Return the fields of the policy that these options set.

    Raises: `Misuse` for a malformed rate, an argument that the task does not have, and options that need another.
    """
    found: dict[str, Any] = {}
    if rate is not None and run_rate is not None:
        raise Misuse(f"task {kind}: rate= counts every start and run_rate= each run once: give one of them")
    counted = run_rate if rate is None else rate
    if max_running is not None or counted is not None:
        if per is not None and per not in arguments:
            raise Misuse(
                f"task {kind}: per={per!r} is none of its arguments: {', '.join(arguments) or 'none'}"
            )
        option = "rate" if run_rate is None else "run_rate"
        starts, window_ms = (None, None) if counted is None else parse_rate(counted, f"task {kind}: {option}")
        own = KindQuota(
            max_running=max_running, max_starts=starts, per=per or "", counts_runs=run_rate is not None
        )
        found["quota"] = own if window_ms is None else replace(own, window_ms=window_ms)
    elif per is not None:
        raise Misuse(
            f"task {kind}: per= says for what max_running=, rate= or run_rate= counts: give one of them"
        )
    return found | _limit_fields(quota, budget, estimate)


def with_limits(
    policy: ExecutionPolicy | None,
    *,
    quota: Names | None = None,
    budget: Names | None = None,
    estimate: Mapping[str, int] | None = None,
) -> ExecutionPolicy | None:
    """Return a policy with these limits instead of its own; with none of them, the policy."""
    fields = _limit_fields(quota, budget, estimate)
    return replace(policy or ExecutionPolicy(), **fields) if fields else policy


def _limit_fields(
    quota: Names | None, budget: Names | None, estimate: Mapping[str, int] | None
) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if quota is not None:
        fields["quota_ids"] = names_in_order(quota)
    if budget is not None:
        fields["budget_ids"] = names_in_order(budget)
    if estimate is not None:
        fields["estimate"] = dict(estimate)
    return fields


def names_in_order(values: Names) -> tuple[str, ...]:
    """Return one name or several. A set is sorted: it has another order in each process, and submits are compared."""
    if isinstance(values, str):
        return (values,)
    return tuple(sorted(values, key=str) if isinstance(values, set | frozenset) else values)
