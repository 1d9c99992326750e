"""Defining quotas and budgets, changing them while work waits, and what readers see of them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.budget import (
    BudgetById,
    BudgetChange,
    BudgetCreate,
    BudgetCreated,
    BudgetExists,
    BudgetListUsage,
    BudgetReset,
    BudgetStatus,
    Spent,
    UsagePage,
)
from flowfabric.contract.errors import BudgetNotFound, QuotaNotFound
from flowfabric.contract.limit import (
    Amounts,
    Holder,
    HolderInfo,
    Limit,
    LimitConcept,
    Standing,
    check_amounts,
    key_of,
)
from flowfabric.contract.quota import (
    QuotaById,
    QuotaChange,
    QuotaCreate,
    QuotaCreated,
    QuotaExists,
    QuotaPause,
    QuotaStatus,
)
from flowfabric.rules import ledger, limit as rules
from flowfabric.rules.limit_book import Book
from flowfabric.rules.spending import of_value

# Quotas -------------------------------------------------------------------------------------------------------------


def create_quota(book: Book, command: QuotaCreate) -> QuotaCreated | QuotaExists:
    """Define a quota unless there is one of this name.

    Refuses: limits_full.
    """
    key = key_of("quota", command.quota_id)
    if book.limit(key) is not None:
        return QuotaExists(quota_id=command.quota_id)
    book.define(
        key,
        Limit(
            concept="quota",
            name=command.quota_id,
            max_running=command.max_running,
            max_starts=command.max_starts,
            window_ms=command.window_ms,
            created_at_ms=book.now_ms,
        ),
    )
    book.standing(key)
    return QuotaCreated(quota_id=command.quota_id)


def _quota(book: Book, command: QuotaById) -> tuple[str, Limit]:
    key = key_of("quota", command.quota_id)
    limit = book.limit(key)
    if limit is None:
        raise QuotaNotFound(quota_id=command.quota_id)
    return key, limit


def change_quota(book: Book, command: QuotaChange) -> QuotaStatus:
    """Change what is given.

    Refuses: quota_not_found.
    """
    key, limit = _quota(book, command)
    given = {
        field: value
        for field in ("max_running", "max_starts", "window_ms")
        if (value := getattr(command, field)) is not None or (command.lift and field != "window_ms")
    }
    book.define(key, replace(limit, **given))
    return describe_quota(book, command)


def pause_quota(book: Book, command: QuotaPause) -> QuotaStatus:
    """Close a quota for a while, all of its values too.

    Refuses: quota_not_found.
    """
    key, limit = _quota(book, command)
    for each, standing in book.standings(key).items():
        book.stand(each, replace(standing, closed_until_ms=0))
    book.define(key, replace(limit, closed_until_ms=book.now_ms + command.pause_ms))
    book.standing(key)  # who waits hears whether it is open
    return describe_quota(book, command)


def back_off(book: Book, execution_id: str, retry_after_ms: int) -> tuple[str, ...]:
    """Close the quotas of somebody who runs, unless they are closed for longer; return which."""
    holder = book.holder(execution_id)
    found: list[str] = []
    for key in holder.shares if holder is not None else ():
        limit, standing = book.limit_of(key), book.standing(key)
        if limit is not None and limit.concept == "quota" and _is_own(limit):
            until_ms = max(standing.closed_until_ms, book.now_ms + retry_after_ms)
            book.stand(key, replace(standing, closed_until_ms=until_ms))
            found.append(limit.name)
    return tuple(found)


def _is_own(limit: Limit) -> bool:
    """Say whether work names a quota itself: those of lanes and namespaces hold for others, too."""
    return not limit.name.startswith("lane:") and limit.name != "namespace"


def describe_quota(book: Book, command: QuotaById) -> QuotaStatus:
    """Show a quota.

    Refuses: quota_not_found.
    """
    key, limit = _quota(book, command)
    return _quota_status(book, key, limit, book.holders())


def _quota_status(book: Book, key: str, limit: Limit, everybody: Sequence[Holder]) -> QuotaStatus:
    standings = list(book.standings(key).values())
    closed_until_ms = max(
        (rules.closed_until_ms_of(limit, each) for each in standings), default=limit.closed_until_ms
    )
    return QuotaStatus(
        quota_id=limit.name,
        max_running=limit.max_running,
        max_starts=limit.max_starts,
        window_ms=limit.window_ms,
        per=limit.per,
        running=sum(each.running for each in standings),
        started=sum(sum(each.starts.values()) for each in standings),
        closed_until_ms=closed_until_ms if closed_until_ms > book.now_ms else None,
        holders=holders(everybody, key),
        created_at_ms=limit.created_at_ms,
    )


def list_quotas(book: Book) -> tuple[QuotaStatus, ...]:
    """Show all quotas, by name."""
    everybody = book.holders()
    return tuple(_quota_status(book, key, limit, everybody) for key, limit in _all(book, "quota"))


def _all(book: Book, concept: LimitConcept) -> Iterable[tuple[str, Limit]]:
    named = sorted((name, key) for key, (each, name) in book.index().items() if each == concept)
    for _, key in named:
        limit = book.limit(key)
        if limit is not None:
            yield key, limit


def holders(everybody: Sequence[Holder], key: str) -> tuple[HolderInfo, ...]:
    """Show who of them holds something of a limit, longest first."""
    found = [
        (holder, share)
        for holder in everybody
        for standing, share in holder.shares.items()
        if standing.partition("~")[0] == key
    ]
    found.sort(key=lambda each: (each[0].since_ms, each[0].execution_id))
    return tuple(
        HolderInfo(
            execution_id=holder.execution_id,
            kind=holder.kind,
            worker_instance=holder.worker_instance,
            since_ms=holder.since_ms,
            reserved=share.reserved,
        )
        for holder, share in found[: limits.HOLDERS_SHOWN]
    )


# Budgets ------------------------------------------------------------------------------------------------------------


def create_budget(book: Book, command: BudgetCreate) -> BudgetCreated | BudgetExists:
    """Define a budget unless there is one of this name.

    Refuses: limits_full.
    """
    key = key_of("budget", command.budget_id)
    if book.limit(key) is not None:
        return BudgetExists(budget_id=command.budget_id)
    book.define(
        key,
        Limit(
            concept="budget",
            name=command.budget_id,
            hard=command.hard,
            soft=command.soft,
            reset_interval_ms=command.reset_interval_ms,
            resets=command.resets,
            timezone=command.timezone,
            per=command.per,
            on_hard_limit=command.on_hard_limit,
            scope_type=command.scope_type,
            scope_id=command.scope_id,
            created_at_ms=book.now_ms,
        ),
    )
    book.stand(key, Standing(period_began_ms=book.now_ms, lines=book.standing(key).lines))
    return BudgetCreated(budget_id=command.budget_id)


def _budget(book: Book, command: BudgetById) -> tuple[str, Limit]:
    key = key_of("budget", command.budget_id)
    limit = book.limit(key)
    if limit is None:
        raise BudgetNotFound(budget_id=command.budget_id)
    return key, limit


def change_budget(book: Book, command: BudgetChange) -> BudgetStatus:
    """Change what is given.

    Refuses: budget_not_found, invalid_input for too many dimensions.
    """
    key, limit = _budget(book, command)
    changes: dict[str, Any] = {}
    for field, before, given in (("hard", limit.hard, command.hard), ("soft", limit.soft, command.soft)):
        changes[field] = {**before, **given}
        check_amounts(changes[field], field)
    for field in ("on_hard_limit", "reset_interval_ms"):
        if (value := getattr(command, field)) is not None:
            changes[field] = value
    if command.reset_interval_ms is not None:
        changes |= {"resets": "", "timezone": ""}
    if command.resets:
        changes |= {"resets": command.resets, "timezone": command.timezone, "reset_interval_ms": 0}
    changed = replace(limit, **changes)
    if "resets" in changes:
        for place, standing in book.standings(key).items():  # a period is over by either timetable
            book.stand(place, rules.at(changed, standing, book.now_ms))
    book.define(key, changed)
    return describe_budget(book, command)


def reset_budget(book: Book, command: BudgetReset) -> BudgetStatus:
    """Begin a period; what is kept back stays, and comes back into the new one.

    Refuses: budget_not_found; invalid_input for a value where it does not count by an argument.
    """
    key, limit = _budget(book, command)
    found = book.standings(key)
    if command.value is not None:
        place = of_value(key, limit, command.value)
        found = {place: book.standing(place)}
    for place, standing in found.items():
        # Each period has an instant of its own, by which its entries are known.
        began_ms = max(book.now_ms, standing.period_began_ms + 1)
        book.stand(place, replace(standing, used={}, period_began_ms=began_ms))
    return describe_budget(book, command)


def describe_budget(book: Book, command: BudgetById) -> BudgetStatus:
    """Show a budget.

    Refuses: budget_not_found.
    """
    key, limit = _budget(book, command)
    return _budget_status(book, key, limit, book.holders())


def _budget_status(book: Book, key: str, limit: Limit, everybody: Sequence[Holder]) -> BudgetStatus:
    standing = book.standing(key)
    found = [*book.standings(key).values()] if limit.per else [standing]
    breached = max(found, key=lambda each: each.last_breach_at_ms or 0)
    dimensions = dict.fromkeys((*limit.hard, *limit.soft))
    return BudgetStatus(
        budget_id=limit.name,
        scope_type=limit.scope_type,
        scope_id=limit.scope_id,
        hard=limit.hard,
        soft=limit.soft,
        used={each: sum(one.used.get(each, 0) for one in found) for each in dimensions},
        reserved={each: sum(one.reserved.get(each, 0) for one in found) for each in dimensions},
        on_hard_limit=limit.on_hard_limit,
        reset_interval_ms=limit.reset_interval_ms,
        resets=limit.resets,
        timezone=limit.timezone,
        per=limit.per,
        next_reset_at_ms=rules.next_reset_ms(limit, standing),
        breach_count=sum(each.breaches for each in found),
        soft_breach_count=sum(each.soft_breaches for each in found),
        last_breach_at_ms=breached.last_breach_at_ms,
        last_breach_dimension=breached.last_breach_dimension,
        holders=holders(everybody, key),
        created_at_ms=limit.created_at_ms,
    )


def list_budgets(book: Book) -> tuple[BudgetStatus, ...]:
    """Show all budgets, by name."""
    everybody = book.holders()
    return tuple(_budget_status(book, key, limit, everybody) for key, limit in _all(book, "budget"))


def list_usage(book: Book, command: BudgetListUsage) -> UsagePage:
    """Add up what each has spent in this period: ended leases, reports, and those who run.

    Refuses: budget_not_found.
    """
    key, limit = _budget(book, command)
    if command.by == "value":
        return _by_value(book, key, command.most)
    began_ms = book.standing(key).period_began_ms
    entries = ledger.entries(book, key)
    # Values of an argument may have been reset one by one.
    entries = [
        entry
        for entry in entries
        if (entry.at_ms >= began_ms if limit.per else entry.period_began_ms == began_ms)
    ]
    first_ms = min((entry.at_ms for entry in entries), default=book.now_ms)
    slice_ms = (book.now_ms - first_ms) // limits.USAGE_SLICES + 1
    found: dict[str, tuple[Amounts, Amounts, int]] = {}

    def count(names: tuple[str, str, str], used: Amounts, reserved: Amounts, at_ms: int) -> None:
        slice_began_ms = at_ms - (at_ms - first_ms) % slice_ms
        name = (*names, str(slice_began_ms))[("execution", "spender", "kind", "time").index(command.by)]
        known = found.get(name, ({}, {}, 0))
        found[name] = rules.add(known[0], used), rules.add(known[1], reserved), max(known[2], at_ms)

    for holder in book.holders():
        mine = (each for each in holder.shares.items() if each[0].partition("~")[0] == key)
        for place, share in mine:
            is_now = share.period_began_ms == book.standing(place).period_began_ms
            used: Amounts = share.used if is_now else {}
            names = (holder.execution_id, holder.creator, holder.kind)
            count(names, used, share.reserved, book.now_ms)
    for entry in entries:
        count((entry.execution_id, entry.spender, entry.kind), entry.used, {}, entry.at_ms)
    spent = [
        Spent(name=name, used=used, reserved=kept, last_at_ms=at) for name, (used, kept, at) in found.items()
    ]
    spent.sort(key=lambda each: (-each.last_at_ms, each.name))
    return UsagePage(spent=tuple(spent[: command.most]))


def _by_value(book: Book, key: str, most: int) -> UsagePage:
    """Show what each value of the argument has spent by which a budget counts, the most first."""
    found = [
        Spent(
            name=standing.value,
            used=standing.used,
            reserved=standing.reserved,
            last_at_ms=standing.spent_at_ms or standing.period_began_ms,
        )
        for place, standing in book.standings(key).items()
        if place != key and (standing.used or standing.reserved)
    ]
    found.sort(key=lambda each: (-sum(each.used.values()), each.name))
    return UsagePage(spent=tuple(found[:most]))
