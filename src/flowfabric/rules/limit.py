"""The arithmetic of one limit: slots, starts in a sliding window, and amounts that are reserved and used.

Pure functions of a definition and its standing. What must stay true: no start or reservation passes a hard limit,
and no window has more starts than the rate allows. Reported usage counts, also past the limit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.limit import Amounts, Held, HeldBy, KindQuota, Limit, LimitConcept, Share, Standing
from flowfabric.contract.timetable import timetable


class Room(msgspec.Struct, frozen=True):
    """How much a limit lets through now."""

    slots: int | None
    """None: no end."""
    free: Amounts
    """By dimension that has a hard limit."""
    until_ms: int | None
    """When there will be more by itself, if that is known."""
    spendable: Amounts = {}
    """The free amounts if no run were active: a run that needs more fails or asks, instead of waiting."""
    asks: bool = False
    """One is enough to ask a person."""
    called: int = 0
    """Runs for which a budget has reserved already."""

    def for_how_many(self, estimate: Mapping[str, int]) -> int:
        """Return how many may start that are estimated so."""
        if any(max(1, estimate.get(each, 0)) > left for each, left in self.spendable.items()):
            return 1 if self.asks else limits.CLAIM_TASKS_MAX  # they are claimed to ask, or to fail
        found = [self.slots] if self.slots is not None else []
        for dimension, free in self.free.items():
            each = estimate.get(dimension, 0)
            found.append(free // each if each else limits.CLAIM_TASKS_MAX if free > 0 else 0)
        return min(limits.CLAIM_TASKS_MAX, max(0, min(found, default=limits.CLAIM_TASKS_MAX)) + self.called)


def _slice_ms(limit: Limit) -> int:
    return max(1, limit.window_ms // limits.RATE_SLICES)


def at(limit: Limit, standing: Standing, now_ms: int) -> Standing:
    """Return a standing as it is at an instant, without starts outside the window and usage of former periods."""
    if standing.starts:
        # One slice more than the window has, so that none is forgotten too early.
        oldest = (now_ms - limit.window_ms) // _slice_ms(limit)
        if min(standing.starts) < oldest:
            kept = {number: count for number, count in standing.starts.items() if number >= oldest}
            standing = replace(standing, starts=kept)
    if standing.closed_until_ms and standing.closed_until_ms <= now_ms:
        standing = replace(standing, closed_until_ms=0)
    if not standing.period_began_ms:
        # All values of an argument have the same periods.
        standing = replace(standing, period_began_ms=limit.created_at_ms if limit.per else now_ms)
    ends_ms = next_reset_ms(limit, standing)
    if ends_ms is None or now_ms < ends_ms:
        return standing
    if limit.resets:
        clock = timetable(limit.resets, limit.timezone or "UTC")
        (began_ms,) = clock.latest(standing.period_began_ms, now_ms, 1)
    else:
        interval_ms = limit.reset_interval_ms
        began_ms = now_ms - (now_ms - standing.period_began_ms) % interval_ms
    return replace(standing, used={}, period_began_ms=began_ms)


def limit_from(name: str, quota: KindQuota, now_ms: int) -> Limit:
    """Return the quota of a kind as a worker or an execution gives it."""
    return Limit(
        concept="quota",
        name=name,
        max_running=quota.max_running,
        max_starts=quota.max_starts,
        window_ms=quota.window_ms,
        counts_runs=quota.counts_runs,
        per=quota.per,
        created_at_ms=now_ms,
        published=quota,
    )


def adopt_quota(limit: Limit, quota: KindQuota) -> Limit:
    """Take over a worker's quota if it is new; an unchanged one leaves an operator's changes alone."""
    if limit.published == quota:
        return limit
    return replace(
        limit,
        max_running=quota.max_running,
        max_starts=quota.max_starts,
        window_ms=quota.window_ms,
        counts_runs=quota.counts_runs,
        per=quota.per,
        published=quota,
    )


def recount(before: Limit, after: Limit, standing: Standing, now_ms: int) -> Standing:
    """Count the starts in the slices of another window; none of it leaves that one too early."""
    starts: dict[int, int] = {}
    for number, count in standing.starts.items():
        at_ms = min(now_ms, (number + 1) * _slice_ms(before) - 1)
        moved = at_ms // _slice_ms(after)
        starts[moved] = starts.get(moved, 0) + count
    return replace(standing, starts=starts)


def peak_usage(limit: Limit, standings: Iterable[Standing]) -> Amounts:
    """Return the highest usage of each bounded dimension over the standings of a limit."""
    found: Amounts = {}
    for standing in standings:
        if limit.concept == "budget":
            now = {each: standing.used.get(each, 0) + standing.reserved.get(each, 0) for each in limit.hard}
        else:
            now = {"running": standing.running, "starts": sum(standing.starts.values())}
        found = {each: max(amount, found.get(each, 0)) for each, amount in now.items()}
    return found


def most(limit: Limit) -> Amounts:
    """Return how much may be taken, for those dimensions that it bounds."""
    if limit.concept == "budget":
        return limit.hard
    bounds = {"running": limit.max_running, "starts": limit.max_starts}
    return {each: bound for each, bound in bounds.items() if bound is not None}


def next_reset_ms(limit: Limit, standing: Standing) -> int | None:
    """Return when usage is forgotten by itself."""
    if limit.resets:
        return _next_instant(limit.resets, limit.timezone or "UTC", standing.period_began_ms)
    return standing.period_began_ms + limit.reset_interval_ms if limit.reset_interval_ms else None


@lru_cache(maxsize=4_096)
def _next_instant(expression: str, timezone: str, after_ms: int) -> int | None:
    return next(timetable(expression, timezone).after(after_ms), None)


def _next_start_ms(limit: Limit, standing: Standing) -> int | None:
    """Return when the oldest counted starts have left the window."""
    if not standing.starts:
        return None
    slice_ms = _slice_ms(limit)
    return (min(standing.starts) + 1) * slice_ms + limit.window_ms


def room(limit: Limit, standing: Standing, now_ms: int) -> Room:
    """Return the room in a limit; called runs count as room, because they may wait behind its gate."""
    slots: list[int] = []
    until: list[int | None] = []
    if limit.max_running is not None:
        slots.append(limit.max_running - standing.running + standing.called)
    if limit.max_starts is not None:
        slots.append(limit.max_starts - sum(standing.starts.values()))
        if slots[-1] <= 0:
            until.append(_next_start_ms(limit, standing))
    closed_until_ms = closed_until_ms_of(limit, standing)
    if closed_until_ms > now_ms:
        slots.append(0)
        until.append(closed_until_ms)
    free = {dimension: _free(limit, standing, dimension) for dimension in limit.hard}
    if limit.hard:
        until.append(next_reset_ms(limit, standing))
    known = [each for each in until if each is not None]
    spendable: Amounts = {}
    asks = limit.on_hard_limit == "ask" and not _has_open_question(limit, standing)
    if asks or limit.on_hard_limit == "fail":
        spendable = {each: most - standing.used.get(each, 0) for each, most in limit.hard.items()}
    called = standing.called if limit.hard else 0
    return Room(
        max(0, min(slots)) if slots else None, free, max(known, default=None), spendable, asks, called
    )


def asks_for(limit: Limit, standing: Standing, dimension: str) -> str:
    """Name the question to a person, which comes once for each hard limit and period."""
    return f"{dimension} {limit.hard[dimension]} {standing.period_began_ms}"


def _has_open_question(limit: Limit, standing: Standing) -> bool:
    return standing.asked_for in (asks_for(limit, standing, dimension) for dimension in limit.hard)


def _free(limit: Limit, standing: Standing, dimension: str) -> int:
    taken = standing.used.get(dimension, 0) + standing.reserved.get(dimension, 0)
    return max(0, limit.hard[dimension] - taken)


def closed_until_ms_of(limit: Limit, standing: Standing) -> int:
    """Return the end of a pause or back-off, during which no run starts."""
    return max(limit.closed_until_ms, standing.closed_until_ms)


def behind(limit: Limit, standing: Standing) -> Held:
    """Say that there is room, and others are first."""
    has_slots = limit.max_running is not None
    return Held(
        reason=HeldBy.RUNNING,
        concept=limit.concept,
        name=limit.name,
        used=standing.running if has_slots else 0,
        maximum=max(1, (limit.max_running if has_slots else limit.max_starts) or 0),
    )


def missing(key: str, name: str = "") -> Held:
    """Describe a limit that is not defined."""
    concept: LimitConcept = "budget" if key.startswith("b") else "quota"
    return Held(reason=HeldBy.MISSING, concept=concept, name=name)


def refusal(
    limit: Limit, standing: Standing, estimate: Mapping[str, int], now_ms: int, *, is_new: bool = True
) -> Held | None:
    """Say why a run with this estimate may not start now; None if it may. `is_new`: it has not run before."""
    closed_until_ms = closed_until_ms_of(limit, standing)
    if closed_until_ms > now_ms:
        return Held(reason=HeldBy.RATE, concept=limit.concept, name=limit.name, until_ms=closed_until_ms)
    if limit.max_running is not None and standing.running >= limit.max_running:
        return Held(
            reason=HeldBy.RUNNING,
            concept=limit.concept,
            name=limit.name,
            used=standing.running,
            maximum=limit.max_running,
        )
    # Called runs start soon.
    started = sum(standing.starts.values()) + standing.called
    if limit.max_starts is not None and started >= limit.max_starts and counts_start(limit, is_new=is_new):
        return Held(
            reason=HeldBy.RATE,
            concept=limit.concept,
            name=limit.name,
            used=started,
            maximum=limit.max_starts,
            until_ms=_next_start_ms(limit, standing),
        )
    for dimension in limit.hard:
        # Without an estimate there has to be something left at least.
        wanted = max(1, estimate.get(dimension, 0))
        if _free(limit, standing, dimension) < wanted:
            return _over(limit, standing, dimension, wanted)
    return None


def _over(limit: Limit, standing: Standing, dimension: str, wanted: int) -> Held:
    """Describe a budget that has too little left of one dimension."""
    is_spent = standing.used.get(dimension, 0) + wanted > limit.hard[dimension]
    return Held(
        reason=HeldBy.BUDGET,
        concept=limit.concept,
        name=limit.name,
        dimension=dimension,
        used=standing.used.get(dimension, 0),
        reserved=standing.reserved.get(dimension, 0),
        maximum=limit.hard[dimension],
        wanted=wanted,
        # What is more than all there is has no room in the next period either.
        until_ms=next_reset_ms(limit, standing) if wanted <= limit.hard[dimension] else None,
        on_hard_limit=limit.on_hard_limit if is_spent else "wait",
    )


def counts_start(limit: Limit, *, is_new: bool) -> bool:
    """Say whether a rate counts this start: each, or only the first one of an execution."""
    return is_new or not limit.counts_runs


def enter(
    limit: Limit,
    standing: Standing,
    estimate: Mapping[str, int],
    now_ms: int,
    *,
    is_new: bool = True,
    runs: int = 1,
) -> Standing:
    """Count the start of runs with the same estimate."""
    if not runs:
        return standing
    starts = standing.starts
    if limit.max_starts is not None and counts_start(limit, is_new=is_new):
        number = now_ms // _slice_ms(limit)
        starts = {**starts, number: starts.get(number, 0) + runs}
    reserved = {dimension: runs * amount for dimension, amount in of_budget(limit, estimate).items()}
    return replace(
        standing, running=standing.running + runs, starts=starts, reserved=add(standing.reserved, reserved)
    )


def leave(standing: Standing, share: Share) -> Standing:
    """Take back a slot and the rest of its reservation."""
    return replace(
        standing,
        running=standing.running - 1,
        called=standing.called - share.is_called,
        reserved=subtract(standing.reserved, share.reserved) if share.reserved else standing.reserved,
    )


def reserve(limit: Limit, standing: Standing, amounts: Mapping[str, int]) -> Standing | Held:
    """Reserve more for an active run, or nothing."""
    for dimension, amount in of_budget(limit, amounts).items():
        if dimension in limit.hard and _free(limit, standing, dimension) < amount:
            return _over(limit, standing, dimension, amount)
    return replace(standing, reserved=add(standing.reserved, of_budget(limit, amounts)))


def spend(
    limit: Limit, standing: Standing, reserved: Mapping[str, int], usage: Mapping[str, int]
) -> tuple[Standing, Amounts]:
    """Use amounts, first out of the reservation; return its rest too."""
    counted = of_budget(limit, usage)
    covered = {dimension: min(amount, reserved.get(dimension, 0)) for dimension, amount in counted.items()}
    spent = replace(standing, used=add(standing.used, counted), reserved=subtract(standing.reserved, covered))
    return spent, subtract(reserved, covered)


def passing(
    limit: Limit, standing: Standing, reserved: Mapping[str, int], usage: Mapping[str, int]
) -> Held | None:
    """Return the hard limit that a usage passes, if it does."""
    for dimension, amount in of_budget(limit, usage).items():
        more = amount - min(amount, reserved.get(dimension, 0))
        if dimension in limit.hard and more > _free(limit, standing, dimension):
            return _over(limit, standing, dimension, amount)
    return None


def overdrawn(limit: Limit, standing: Standing, usage: Mapping[str, int]) -> Held | None:
    """Return the hard limit that is passed in a dimension of a usage that counts already."""
    for dimension, amount in of_budget(limit, usage).items():
        taken = standing.used.get(dimension, 0) + standing.reserved.get(dimension, 0)
        if taken > limit.hard.get(dimension, taken):
            return _over(limit, standing, dimension, amount)
    return None


def passed_softly(limit: Limit, before: Standing, after: Standing) -> tuple[str, ...]:
    """Name the dimensions whose soft limit was passed in between."""
    return tuple(
        dimension
        for dimension, most in limit.soft.items()
        if before.used.get(dimension, 0) <= most < after.used.get(dimension, 0)
    )


def of_budget(limit: Limit, amounts: Mapping[str, int]) -> Amounts:
    """Leave out the dimensions that a limit does not count."""
    return {
        dimension: amount
        for dimension, amount in amounts.items()
        if amount and (dimension in limit.hard or dimension in limit.soft)
    }


def at_least(amounts: Mapping[str, int], others: Mapping[str, int]) -> Amounts:
    """Return the higher amount of each dimension."""
    return {each: max(amounts.get(each, 0), others.get(each, 0)) for each in (*amounts, *others)}


def at_most(amounts: Mapping[str, int], bounds: Mapping[str, int]) -> Amounts:
    """Return the amounts, each cut to its bound."""
    return {each: min(amount, bounds.get(each, 0)) for each, amount in amounts.items()}


def add(amounts: Mapping[str, int], more: Mapping[str, int]) -> Amounts:
    """Add amounts by dimension."""
    if not more:
        return dict(amounts)
    return {each: amounts.get(each, 0) + more.get(each, 0) for each in (*amounts, *more)}


def subtract(amounts: Mapping[str, int], less: Mapping[str, int]) -> Amounts:
    """Subtract amounts by dimension; zeros are left out."""
    return {each: left for each, amount in amounts.items() if (left := amount - less.get(each, 0))}
