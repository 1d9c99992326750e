"""Spending from budgets: by running tasks, out of their reservations first, and by others.

Usage that a task reports has been spent, and counts whole. If it passes a limit, the task starts nothing more before
there is room.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.budget import BudgetReportUsage, BudgetReserve, BudgetSpend, HardBreach, UsageApplied
from flowfabric.contract.errors import BudgetNotFound, InvalidInput
from flowfabric.contract.execution import ExecutionSnapshot
from flowfabric.contract.limit import (
    Amounts,
    Entry,
    Held,
    Holder,
    Limit,
    Need,
    Share,
    key_of,
    standing_of_value,
    value_of,
)
from flowfabric.contract.payloads import Payload
from flowfabric.rules import ledger, limit as rules
from flowfabric.rules.admission import for_value, is_admitted
from flowfabric.rules.limit_book import Book


def breach(book: Book, key: str, limit: Limit, held: Held) -> HardBreach:
    """Count that something would have passed a limit, and say which."""
    standing = book.standing(key)
    book.stand(
        key,
        replace(
            standing,
            breaches=standing.breaches + 1,
            last_breach_at_ms=book.now_ms,
            last_breach_dimension=held.dimension,
        ),
    )
    return _as_breach(held)


def _as_breach(held: Held) -> HardBreach:
    return HardBreach(
        budget_id=held.name,
        dimension=held.dimension,
        used=held.used,
        reserved=held.reserved,
        maximum=held.maximum,
        resets_at_ms=held.until_ms,
        on_hard_limit=held.on_hard_limit,
    )


def _budgets(book: Book, holder: Holder) -> list[tuple[str, Share, Limit]]:
    found = ((key, share, book.limit_of(key)) for key, share in holder.shares.items())
    return [
        (key, share, limit) for key, share, limit in found if limit is not None and limit.concept == "budget"
    ]


def spend(book: Book, command: BudgetSpend) -> UsageApplied | HardBreach:
    """Count the usage of a running task in each of its budgets."""
    holder = book.holder(command.execution_id)
    if holder is None:
        return UsageApplied()
    if command.report_id and command.report_id in holder.reported:
        # The first answer may be lost, and with it the order to stop.
        found = (
            rules.overdrawn(limit, book.standing(key), command.usage)
            for key, _, limit in _budgets(book, holder)
        )
        return UsageApplied(
            repeated=True, over=next((_as_breach(each) for each in found if each is not None), None)
        )
    shares = dict(holder.shares)
    changes: list[tuple[str, Any]] = []
    passed: list[str] = []
    closing: list[tuple[str, Entry]] = []
    over: HardBreach | None = None
    for key, share, limit in _budgets(book, holder):
        held = rules.passing(limit, book.standing(key), share.reserved, command.usage)
        if held is not None:
            found = breach(book, key, limit, held)
            over = over or found
        before = book.standing(key)
        after, left = rules.spend(limit, before, share.reserved, command.usage)
        after = replace(after, spent_at_ms=book.now_ms)
        changes.append((key, _noting_soft(book, limit, before, after, passed)))
        is_new_period = share.period_began_ms != after.period_began_ms
        if is_new_period and share.used:
            closing.append((key, ledger.entry_of(holder, share, book.now_ms)))
        used: Amounts = {} if is_new_period else share.used
        shares[key] = replace(
            share,
            reserved=left,
            used=rules.add(used, rules.of_budget(limit, command.usage)),
            period_began_ms=after.period_began_ms,
        )
    for key, standing in changes:
        book.stand(key, standing)
    for key, entry in closing:
        ledger.note(book, key.partition("~")[0], entry)
    holder = replace(holder, shares=shares, wanted={})
    book.hold(command.execution_id, _remembering(holder, command.report_id))
    return UsageApplied(passed=tuple(passed), over=over)


def _noting_soft(book: Book, limit: Limit, before: Any, after: Any, passed: list[str]) -> Any:
    dimensions = rules.passed_softly(limit, before, after)
    passed += [f"{limit.name}.{dimension}" for dimension in dimensions]
    return replace(after, soft_breaches=after.soft_breaches + len(dimensions)) if dimensions else after


def _remembering(holder: Holder, report_id: str) -> Holder:
    if not report_id:
        return holder
    return replace(holder, reported=(*holder.reported, report_id)[-limits.REPORTS_REMEMBERED :])


def reserve(book: Book, command: BudgetReserve) -> UsageApplied | HardBreach:
    """Reserve more for a running task in each of its budgets, or in none; or give some back."""
    holder = book.holder(command.execution_id)
    if holder is None:
        return UsageApplied()
    if command.report_id and command.report_id in holder.reported:
        return UsageApplied(repeated=True)
    shares = dict(holder.shares)
    changes: list[tuple[str, Any]] = []
    for key, share, limit in _budgets(book, holder):
        before = book.standing(key)
        amounts = rules.of_budget(limit, command.amounts)
        if command.give_back:
            back = rules.at_most(amounts, share.reserved)
            changes.append((key, replace(before, reserved=rules.subtract(before.reserved, back))))
            shares[key] = replace(share, reserved=rules.subtract(share.reserved, back))
            continue
        ahead = rules.at_most(share.ahead, share.reserved)  # usage may have come out of it
        drawn = rules.at_most(ahead, amounts)
        more = rules.subtract(amounts, drawn)
        after = rules.reserve(limit, before, more)
        if isinstance(after, Held):
            # Only a run that pauses waits for it. Any other may go on without.
            needed = rules.add(rules.subtract(share.reserved, ahead), command.amounts)
            wanted = needed if after.on_hard_limit == "wait" else {}
            book.hold(command.execution_id, replace(holder, wanted=wanted, refused_by=key))
            return breach(book, key, limit, after)
        changes.append((key, after))
        shares[key] = replace(
            share, reserved=rules.add(share.reserved, more), ahead=rules.subtract(ahead, drawn)
        )
    for key, standing in changes:
        book.stand(key, standing)
    holder = replace(holder, shares=shares, wanted={} if command.give_back else holder.wanted)
    book.hold(command.execution_id, _remembering(holder, command.report_id))
    return UsageApplied()


def of_value(key: str, limit: Limit, value: str | None) -> str:
    """Return the key of what a budget counts for a value.

    Refuses: invalid_input, when it counts by an argument and no value is given, or the other way round.
    """
    if not limit.per:
        raise InvalidInput(f"budget {limit.name} does not count by an argument", field="value")
    if value is None:
        raise InvalidInput(f"budget {limit.name} counts for each {limit.per}: say for which", field="value")
    return standing_of_value(key, value)


def report(book: Book, command: BudgetReportUsage) -> UsageApplied | HardBreach:
    """Count usage that belongs to no lease.

    Refuses: budget_not_found; invalid_input when it counts nothing of it.
    """
    key = key_of("budget", command.budget_id)
    limit = book.limit(key)
    if limit is None:
        raise BudgetNotFound(budget_id=command.budget_id)
    if not {*command.usage} & {*limit.hard, *limit.soft}:
        counted = ", ".join((*limit.hard, *limit.soft))
        raise InvalidInput(f"budget {limit.name} counts {counted}, and nothing of this", field="usage")
    remembered = ledger.report_key(key, command.report_id) if command.report_id else ""
    if remembered and ledger.is_reported(book, remembered):
        return UsageApplied(repeated=True)
    place = of_value(key, limit, command.value) if limit.per or command.value is not None else key
    before = book.standing(place)
    held = rules.passing(limit, before, {}, command.usage)
    if held is not None:
        return breach(book, place, limit, held)
    value = command.value if limit.per and command.value is not None else ""
    entry = Entry(book.now_ms, 0, command.execution_id or "", "", command.spender, command.usage, remembered)
    return UsageApplied(passed=_count(book, place, limit, value, entry))


def spend_late(
    book: Book, command: BudgetSpend, run: ExecutionSnapshot, needs: Iterable[Need], payload: Payload
) -> UsageApplied:
    """Count the usage of a task that may have lost its shares. The ledgers remember the report instead."""
    holder, report_id = book.holder(command.execution_id), command.report_id
    epoch = command.fence.lease_epoch if command.fence else None
    holder = holder if is_admitted(holder, epoch) else None

    def has_come_in_time(budget: str) -> bool:
        """A proxy may have delivered a copy under the lease."""
        if holder is not None:
            return report_id in holder.reported
        return ledger.has_counted(book, budget, run.execution_id, epoch, report_id)

    is_repeated, passed = False, tuple[str, ...]()
    for need in needs:
        limit = book.limit(need.limit)
        if limit is None or limit.concept != "budget" or not rules.of_budget(limit, command.usage):
            continue
        remembered = report_id and ledger.report_key(need.limit, run.execution_id + report_id)
        if remembered and (ledger.is_reported(book, remembered) or has_come_in_time(need.limit)):
            is_repeated = True
            continue
        value = value_of(payload, limit.per)[: limits.NAME_LENGTH_MAX] if limit.per else ""
        entry = Entry(book.now_ms, 0, run.execution_id, run.kind, run.creator, command.usage, remembered)
        passed += _count(book, for_value(need, limit, payload).standing, limit, value, entry)
    if holder is not None and report_id not in holder.reported:  # a copy may still come in time
        book.hold(command.execution_id, _remembering(holder, report_id))
    return UsageApplied(repeated=is_repeated, passed=passed)


def _count(book: Book, place: str, limit: Limit, value: str, entry: Entry) -> tuple[str, ...]:
    """Count usage without a share, and enter it in the ledger. Return the soft limits that it passes."""
    before, passed = book.standing(place), list[str]()
    after = _noting_soft(book, limit, before, rules.spend(limit, before, {}, entry.used)[0], passed)
    book.stand(place, replace(after, value=value, spent_at_ms=book.now_ms))
    counted = replace(entry, period_began_ms=after.period_began_ms, used=rules.of_budget(limit, entry.used))
    ledger.note(book, place.partition("~")[0], counted)
    if entry.report:
        ledger.remember(book, entry.report)
    return tuple(passed)
