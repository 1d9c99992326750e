"""The operations `quota.*` and `budget.*`: each is one decision in a book. A running task's calls are fenced first."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.backends.composed.engine import Engine
from flowfabric.backends.composed.limits.book import AT_ONCE
from flowfabric.backends.composed.limits.denials import count_breach
from flowfabric.backends.composed.limits.readmitting import readmit
from flowfabric.contract import gates, limits
from flowfabric.contract.budget import (
    BudgetById,
    BudgetDeleted,
    BudgetPage,
    BudgetReportUsage,
    BudgetReserve,
    BudgetSpend,
    HardBreach,
    UsageApplied,
)
from flowfabric.contract.documents import DocumentKind, Wanted
from flowfabric.contract.errors import (
    BudgetNotFound,
    ExecutionNotActive,
    ExecutionNotFound,
    FlowFabricError,
    LeaseExpired,
    LeaseRevoked,
    QuotaNotFound,
    StaleLease,
    Unavailable,
)
from flowfabric.contract.execution import ExecutionDescribe, ExecutionProgress, Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import (
    INDEX_KEY,
    OTHER_BUDGETS,
    Holder,
    LimitConcept,
    PassedOn,
    book_of,
    key_of,
    needs_of,
    passed_on,
    standing_of_value,
)
from flowfabric.contract.quota import (
    QuotaBackOff,
    QuotaById,
    QuotaDeleted,
    QuotaPage,
    QuotasBackedOff,
)
from flowfabric.contract.states import LeaseEventName
from flowfabric.contract.transient import after_change
from flowfabric.rules import defining, spending, transitions
from flowfabric.rules.admission import is_admitted, resumable
from flowfabric.rules.decision import Decision
from flowfabric.rules.execution import hurry
from flowfabric.rules.fencing import had_lease
from flowfabric.rules.lease_holder import accept
from flowfabric.rules.ledger import report_key
from flowfabric.rules.limit_book import Book, holder_key, wants_of_need

Operate = Callable[[Any, Any], Awaitable[Any]]
"""An operation: it takes the engine and the command."""

READMISSIONS_MAX: Final = 4
_EVERYTHING: Final[tuple[Wanted, ...]] = (
    (DocumentKind.LIMIT, None),
    (DocumentKind.STANDING, None),
    (DocumentKind.HOLDER, None),
)


def _wants(concept: LimitConcept, name: str) -> tuple[Wanted, ...]:
    key = key_of(concept, name)
    return (DocumentKind.LIMIT, key), (DocumentKind.STANDING, key)


def _create_with(concept: LimitConcept, rule: Callable[[Book, Any], Any]) -> Operate:
    """Return the operation that defines a limit; it holds in this process at once."""

    async def create(decided: Engine, command: Any) -> Any:
        admission = decided.admissions.of(command.namespace)
        wants = _wants(concept, getattr(command, f"{concept}_id"))
        created = await admission.book.decide(lambda book: rule(book, command), wants)
        admission.implied.expire()
        return created

    return create


def _delete_with(concept: LimitConcept, reply: Callable[..., Any]) -> Operate:
    """Return the operation that removes a limit."""

    async def delete(decided: Engine, command: Any) -> Any:
        name = getattr(command, f"{concept}_id")
        admission = decided.admissions.of(command.namespace)
        wants = (*_EVERYTHING, INDEX_KEY)
        existed = False
        with suppress(ExecutionNotFound):
            existed = await admission.book.decide(
                lambda book: book.remove(key_of(concept, name)), wants, creates=False
            )
        admission.implied.expire()
        return reply(**{f"{concept}_id": name, "existed": existed})

    return delete


def _on_existing(rule: Callable[[Book, Any], Any]) -> Operate:
    """Return an operation that reads or changes an existing limit."""

    async def decide(decided: Engine, command: Any) -> Any:
        await decided.admissions.wait_settled()
        return await _decide(decided, command, lambda book: rule(book, command), *_EVERYTHING)

    return decide


def _then_resume(decide: Operate) -> Operate:
    """Extend an operation that may make room in a budget: runs that paused for a reservation resume at once."""

    async def then_hurry(decided: Engine, command: BudgetById) -> Any:
        status = await decide(decided, command)
        key = key_of("budget", command.budget_id)
        wants = (*_wants("budget", command.budget_id), (DocumentKind.HOLDER, None))
        with suppress(FlowFabricError):  # they resume when their delay ends
            paused = await _decide(decided, command, lambda book: resumable(book, key), *wants)
            await asyncio.gather(*(decided.decide(each, hurry) for each in paused[:AT_ONCE]))
        return status

    return then_hurry


def _list_with(rule: Callable[[Book], Any], page: Callable[[Any], Any]) -> Operate:
    """Return the operation that lists the limits of a namespace."""

    async def read(decided: Engine, command: Any) -> Any:
        await decided.admissions.wait_settled()
        shared = decided.admissions.of(command.namespace).book
        try:
            return page(await shared.decide(rule, (*_EVERYTHING, INDEX_KEY), creates=False))
        except ExecutionNotFound:
            return page(())

    return read


async def _decide(
    decided: Engine, command: BudgetById | QuotaById, rule: Callable[[Book], Any], *wants: Wanted
) -> Any:
    """Decide about an existing limit; a namespace without limits gets no book by it."""
    try:
        return await decided.admissions.of(command.namespace).book.decide(rule, wants, creates=False)
    except ExecutionNotFound:
        if isinstance(command, BudgetById):
            raise BudgetNotFound(budget_id=command.budget_id) from None
        raise QuotaNotFound(quota_id=command.quota_id) from None


async def _check_lease(
    decided: Engine, command: BudgetSpend | BudgetReserve | QuotaBackOff
) -> tuple[str, Sequence[str]]:
    """Check the caller's lease; return the run's book, and the keys of its limits as far as they are known."""
    fence = command.fence
    if fence is not None and fence.route is not None and fence.lane is not None:
        # An empty progress report is the cheapest check of a lease.
        progress = ExecutionProgress(execution_id=command.execution_id, fence=fence)
        await decided.stores["execution"].progress(progress)
        book = gates.book_of(fence.route)
        if book is not None:
            return book, [gate.partition("~")[0] for gate in gates.gates_of(fence.route)]

    definition = (await decided.read_held(command.execution_id, fence)).definition
    had = passed_on(definition.policy) or PassedOn()
    return book_of(definition.namespace), [key_of("budget", name) for name in had.budget_ids]


async def _decide_admitted(
    decided: Engine,
    book_name: str,
    command: BudgetSpend | BudgetReserve | QuotaBackOff,
    rule: Callable[[Book], Any],
    wants: Iterable[Wanted],
) -> Any:
    """Decide about the shares of the caller's lease, and never about those of a later one. None: it has no limits."""
    fence, shared = command.fence, decided.admissions.of_book(book_name).book
    assert fence is not None, "the lease was checked"
    wanted = (holder_key(command.execution_id), *wants)

    def if_admitted(book: Book) -> tuple[Any, Holder | None]:
        holder = book.holder(command.execution_id)
        return rule(book) if is_admitted(holder, fence.lease_epoch) else None, holder

    for _ in range(READMISSIONS_MAX):
        outcome, holder = await shared.decide(if_admitted, wanted)
        if outcome is not None or not await readmit(decided, command.execution_id, fence, holder):
            return outcome
    raise Unavailable("the store keeps losing this run's shares of its limits")


async def back_off(decided: Engine, command: QuotaBackOff) -> QuotasBackedOff:
    """Close the quotas of a running task for a while."""
    book, _ = await _check_lease(decided, command)

    def rule(book: Book) -> QuotasBackedOff:
        names = defining.back_off(book, command.execution_id, command.retry_after_ms)
        return QuotasBackedOff(quota_ids=names, until_ms=book.now_ms + command.retry_after_ms)

    closed = await _decide_admitted(decided, book, command, rule, ())
    return closed or QuotasBackedOff(
        quota_ids=(), until_ms=await decided.home.now_ms() + command.retry_after_ms
    )


async def report_usage(decided: Engine, command: BudgetReportUsage) -> UsageApplied | HardBreach:
    """Report usage that belongs to no lease."""
    key = key_of("budget", command.budget_id)
    wants = [*_wants("budget", command.budget_id)]
    if command.value is not None:
        wants.append((DocumentKind.STANDING, standing_of_value(key, command.value)))
    if command.report_id:
        wants.append((DocumentKind.REPORT, report_key(key, command.report_id)))
    outcome = await _decide(decided, command, lambda book: spending.report(book, command), *wants)
    count_breach(outcome)
    return outcome


async def spend(decided: Engine, command: BudgetSpend) -> UsageApplied | HardBreach:
    """Report the usage of a running task."""
    if command.is_late:
        return await _spend_late(decided, command)
    return await _of_holder(decided, command, lambda book: spending.spend(book, command))


async def _spend_late(decided: Engine, command: BudgetSpend) -> UsageApplied:
    """Count usage under a lease that the run has, or has had."""
    execution_id, fence = command.execution_id, command.fence
    try:
        await decided.read_held(execution_id, fence)
    except (ExecutionNotActive, LeaseExpired, LeaseRevoked, StaleLease):
        if not (
            fence and await decided.decide(execution_id, lambda run, _: had_lease(run, fence), fence=fence)
        ):
            raise
    run = await decided.stores["execution"].describe(ExecutionDescribe(execution_id=execution_id))
    admission = decided.admissions.of(run.namespace)
    if time.monotonic() >= admission.implied.fresh_until:
        await admission.refresh()
    policy, payload = (
        admission.implied.policy_of(run.kind, run.policy, run.tags),
        await admission.read_input(run),
    )
    needs = admission.implied.added_to(needs_of(run.kind, policy, payload), run.lane)
    if not needs:
        return UsageApplied()
    outcome: UsageApplied = await admission.book.decide(
        lambda book: spending.spend_late(book, command, run, needs, payload),
        [want for need in needs for want in wants_of_need(need)],
    )
    await _note_soft_limits(decided, execution_id, outcome.passed)
    return outcome


async def reserve(decided: Engine, command: BudgetReserve) -> UsageApplied | HardBreach:
    """Reserve more for a running task."""
    return await _of_holder(decided, command, lambda book: spending.reserve(book, command))


async def _of_holder(
    decided: Engine, command: BudgetSpend | BudgetReserve, rule: Callable[[Book], UsageApplied | HardBreach]
) -> UsageApplied | HardBreach:
    book, keys = await _check_lease(decided, command)
    admission = decided.admissions.of_book(book)
    budgets = [key for key in keys if key.startswith("b")]
    if not budgets and time.monotonic() >= admission.implied.fresh_until:
        await admission.refresh()
    if not budgets and not admission.implied:
        return UsageApplied()
    needs = decided.admissions.needs_of(command.execution_id)
    wants = {want for need in needs for want in wants_of_need(need)} or {
        (kind, key)
        for key in budgets
        if key != OTHER_BUDGETS
        for kind in (DocumentKind.LIMIT, DocumentKind.STANDING)
    }
    outcome = await _decide_admitted(decided, book, command, rule, wants) or UsageApplied()
    count_breach(outcome)
    if isinstance(outcome, UsageApplied):
        await _note_soft_limits(decided, command.execution_id, outcome.passed)
    return outcome


async def _note_soft_limits(decided: Engine, execution_id: ExecutionId, passed: Sequence[str]) -> None:
    def note_event(loaded: Loaded, now_ms: int) -> Decision[Any]:
        reason = " ".join(passed)[: limits.REASON_BYTES_MAX]
        event = transitions.event(loaded.record, LeaseEventName.SOFT_LIMIT, now_ms, reason=reason)
        return accept(loaded, replace(loaded.record, last_mutation_at_ms=now_ms), None, event)

    if passed:
        with after_change("the usage is counted"):
            await decided.decide(execution_id, note_event)


QUOTA: Final = {
    "create": _create_with("quota", defining.create_quota),
    "change": _on_existing(defining.change_quota),
    "pause": _on_existing(defining.pause_quota),
    "delete": _delete_with("quota", QuotaDeleted),
    "back_off": back_off,
    "describe": _on_existing(defining.describe_quota),
    "list": _list_with(defining.list_quotas, lambda found: QuotaPage(quotas=found)),
}
BUDGET: Final = {
    "create": _then_resume(_create_with("budget", defining.create_budget)),
    "change": _then_resume(_on_existing(defining.change_budget)),
    "reset": _then_resume(_on_existing(defining.reset_budget)),
    "delete": _delete_with("budget", BudgetDeleted),
    "report_usage": report_usage,
    "spend": spend,
    "reserve": reserve,
    "describe": _on_existing(defining.describe_budget),
    "list": _list_with(defining.list_budgets, lambda found: BudgetPage(budgets=found)),
    "list_usage": _on_existing(defining.list_usage),
}
