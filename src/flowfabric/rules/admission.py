"""Admission and release: a leased run takes a share of each of its limits, and returns them when its lease ends.

A run takes all its shares or none. Repeating an admission or a release changes nothing. The arithmetic of one limit is
in `limit`, the documents are in `limit_book`, and waiting in line is in `limit_lines`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import reduce
from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import (
    Amounts,
    Held,
    HeldBy,
    Holder,
    KindQuota,
    Limit,
    Need,
    Share,
    Standing,
    key_of,
    standing_of,
    value_of,
)
from flowfabric.contract.payloads import Payload
from flowfabric.rules import ledger, limit as rules, limit_lines
from flowfabric.rules.limit_book import Book

_TERMS: Final = attrgetter("needs", "estimate", "is_new")


class Admit(msgspec.Struct, frozen=True, kw_only=True):
    """A leased run that has limits."""

    execution_id: ExecutionId
    lease_epoch: int
    kind: str
    creator: str
    worker_instance: str
    expires_at_ms: int
    needs: tuple[Need, ...]
    gates: frozenset[str]
    """The gates that it can wait behind; for any other limit it waits in line."""
    payload: Payload
    priority: int
    is_new: bool
    """It has not run before."""
    attempt_index: int = 0
    is_resumed: bool = False
    """Its attempt goes on after a wait or delay."""
    is_restarted: bool = False
    """It is reclaimed or rerun, so a revoke or a cancel may have ended its last lease."""
    quota: KindQuota | None
    """Defines the quota of its task on first use."""
    estimate: Amounts

    @property
    def line(self) -> str:
        """The name of its line."""
        return limit_lines.name_of(self.priority, self.estimate)


class Release(msgspec.Struct, frozen=True):
    """A run whose lease has ended."""

    execution_id: ExecutionId
    lease_epoch: int | None = None
    """Shares of a later lease stay; None: the shares of any lease go."""
    needs: tuple[Need, ...] = ()
    """Its limits, where they are known: they are loaded with it."""
    goes_on: bool = False
    """It only pauses: a reservation that it was refused is remembered."""
    runs_until_ms: int | None = None
    """Its task may go on until then, and keeps its shares unless its worker reports an earlier stop. An admission
    under this lease that is still to come is denied."""
    spares_task: bool = False
    """This end does not show that a task has stopped. One that has outlasted its lease keeps its shares."""


class Denial(msgspec.Struct, frozen=True):
    """Why a run is not admitted, and how it waits."""

    held: tuple[Held, ...] = ()
    """The limits without room; none: the claim is full, the lease is over, or a former task of the run still runs."""
    again_at_ms: int | None = None
    """It is delayed until then, instead of waiting behind a gate."""
    line: str = ""
    """The standing in whose line it waits meanwhile."""
    estimate: Amounts = {}
    """The room that it waits for. A resumed attempt needs only the rest of its estimate."""


# Admitting ----------------------------------------------------------------------------------------------------------


def admit_all(book: Book, runs: Sequence[Admit]) -> bool:
    """Admit all runs at once if none is special and every limit has room; otherwise change nothing and return False.

    Runs on the same terms are counted together: if the last of them has room, all have.
    """
    if len({run.execution_id for run in runs}) < len(runs):
        return False
    if any(book.holder(run.execution_id) is not None for run in runs):
        return False
    standings: dict[str, Standing] = {}
    groups: list[tuple[list[Admit], dict[str, Share]]] = []
    for (needs, estimate, is_new), alike in groupby(runs, _TERMS):
        group, shares = list(alike), dict[str, Share]()
        for need in needs:
            key, limit = need.standing, book.limit(need.limit)
            if limit is None or limit.per or key != need.limit:
                return False
            standing = standings.get(key) or book.standing(key)
            standing = rules.enter(limit, standing, estimate, book.now_ms, is_new=is_new, runs=len(group) - 1)
            if standing.lines or rules.refusal(limit, standing, estimate, book.now_ms, is_new=is_new):
                return False
            standings[key] = rules.enter(limit, standing, estimate, book.now_ms, is_new=is_new)
            shares[key] = _share(limit, standing, estimate)
        groups.append((group, shares))
    for key, standing in standings.items():
        book.stand(key, standing)
    for group, shares in groups:
        for run in group:
            _hold(book, run, shares)
    return True


def admit(book: Book, run: Admit) -> Denial | None:
    """Admit one run, or deny it.

    Refuses: limits_full, when its task's quota is new and the book has no room for it.
    """
    known = book.holder(run.execution_id)
    wanted, was_called = known.wanted if known is not None else {}, False
    if known is not None:
        if known.lease_epoch == run.lease_epoch and (known.is_over or known.runs_on):
            return Denial()
        if known.lease_epoch > run.lease_epoch or (known.lease_epoch == run.lease_epoch and known.shares):
            return None
        if run.is_restarted:
            known = _await_release(book, known)
        if known.runs_on and known.check_at_ms > book.now_ms:
            return Denial(again_at_ms=min(known.check_at_ms, book.now_ms + limits.STOPPING_LOOKED_AT_MS))
        was_called = any(share.is_called for share in known.shares.values())
        release(book, Release(run.execution_id, run.lease_epoch))
    rest = _rest_of_estimate(book, run, wanted) if run.is_resumed and run.estimate else run.estimate
    estimate = rules.at_least(rest, wanted)
    if was_called:
        _take_over_calls(book, run, estimate)
    found, held, line = _test(book, replace(run, estimate=rest), estimate, was_called=was_called)
    if held:
        if known is not None and known.wanted:
            _remember_wanted(book, replace(known, lease_epoch=run.lease_epoch))
            return Denial(held, _retry_at_ms(book, known, held), estimate=rest)
        if line and all(each.on_hard_limit == "wait" for each in held):
            return Denial(held, limit_lines.delay_until_ms(book, line, held[0]), line, rest)
        return Denial(held, estimate=rest)
    _enter(book, run, found, estimate, rest)
    return None


def _rest_of_estimate(book: Book, run: Admit, wanted: Amounts) -> Amounts:
    """Return an estimate without the usage of its attempt, if a budget has room for less than the whole.

    Only then is the ledger worth reading. An overspent dimension has no known rest, and stays whole.
    """
    spent: Amounts = {}
    for need in run.needs:
        limit = book.limit(need.limit)
        if limit is None or not limit.hard:
            continue
        used = book.standing(for_value(need, limit, run.payload).standing).used
        left = {each: most - used.get(each, 0) for each, most in limit.hard.items()}
        if any(max(1, wanted.get(each, 0)) <= left[each] < run.estimate.get(each, 0) for each in left):
            own = (
                entry.used
                for entry in ledger.entries(book, need.limit)
                if (entry.execution_id, entry.attempt_index) == (run.execution_id, run.attempt_index)
            )
            spent = rules.at_least(spent, reduce(rules.add, own, {}))
    within = {each: amount for each, amount in spent.items() if amount <= run.estimate.get(each, 0)}
    return rules.subtract(run.estimate, within)


def is_admitted(holder: Holder | None, lease_epoch: int | None) -> bool:
    """Say whether an entry has the shares of this lease."""
    return holder is not None and holder.lease_epoch == lease_epoch and bool(holder.shares)


def readmit(book: Book, run: Admit, seen: Holder | None, leased_at_ms: int) -> bool:
    """Count a running task whose admission is lost, with room or without; return whether any limit counts it.

    Its lease was live after its entry was `seen`, so that entry is stale. Limits that are newer than the lease skip it.
    """
    found = {
        for_value(need, limit, run.payload).standing: limit
        for need in run.needs
        if (limit := book.limit(need.limit)) is not None and limit.created_at_ms < leased_at_ms
    }
    if found and book.holder(run.execution_id) == seen:
        release(book, Release(run.execution_id))
        _enter(book, run, found, run.estimate, run.estimate)
        for key, limit in found.items():
            book.define(key.partition("~")[0], limit)  # notes how far it may be exceeded now
    return bool(found)


def _enter(book: Book, run: Admit, found: Mapping[str, Limit], estimate: Amounts, own: Amounts) -> None:
    """Give a run its shares. `own` is the part of `estimate` that is not for a refused reservation."""
    shares: dict[str, Share] = {}
    for key, limit in found.items():
        after = rules.enter(limit, book.standing(key), estimate, book.now_ms, is_new=run.is_new)
        if limit.concept == "budget" and limit.per:
            after = replace(after, value=value_of(run.payload, limit.per)[: limits.NAME_LENGTH_MAX])
        book.stand(key, after)
        if after.lines:
            limit_lines.remove_head(book, key, run.line, run.execution_id)
        share = _share(limit, after, estimate)
        shares[key] = replace(share, ahead=rules.subtract(share.reserved, own))
    _hold(book, run, shares)


def _take_over_calls(book: Book, run: Admit, estimate: Amounts) -> None:
    """Take the slots kept for other called runs, if nothing else denies this one; those runs join their lines again.

    Otherwise runs that are called for one limit each, and need both, could deny each other for ever.
    """
    taken: list[tuple[ExecutionId, str]] = []
    for need in run.needs:
        limit = book.limit(need.limit)
        if limit is None:
            return
        key = for_value(need, limit, run.payload).standing
        standing = book.standing(key)
        called = _called_for(book, key)
        while rules.refusal(limit, standing, estimate, book.now_ms, is_new=run.is_new):
            other = next(called, None)
            if other is None:
                return
            standing = rules.leave(standing, other.shares[key])
            taken.append((other.execution_id, key))
    for execution_id, key in taken:
        holder = book.holder(execution_id)
        assert holder is not None, "it has the share"
        book.stand(key, rules.leave(book.standing(key), holder.shares[key]))
        shares = {each: share for each, share in holder.shares.items() if each != key}
        book.hold(execution_id, replace(holder, shares=shares) if shares or holder.wanted else None)


def _called_for(book: Book, key: str) -> Iterator[Holder]:
    if book.standing(key).called:
        yield from (each for each in book.holders() if key in each.shares and each.shares[key].is_called)


def _share(limit: Limit, standing: Standing, estimate: Amounts) -> Share:
    return Share(
        runs=True, reserved=rules.of_budget(limit, estimate), period_began_ms=standing.period_began_ms
    )


def _hold(book: Book, run: Admit, shares: dict[str, Share]) -> None:
    holder = Holder(
        execution_id=run.execution_id,
        lease_epoch=run.lease_epoch,
        attempt_index=run.attempt_index,
        kind=run.kind,
        creator=run.creator,
        worker_instance=run.worker_instance,
        since_ms=book.now_ms,
        check_at_ms=run.expires_at_ms,
        shares=shares,
    )
    book.hold(run.execution_id, holder)


def _test(
    book: Book, run: Admit, estimate: Amounts, *, was_called: bool
) -> tuple[dict[str, Limit], tuple[Held, ...], str]:
    """Return a run's limits by standing, the ones without room, and the standing in whose line it would wait."""
    found: dict[str, Limit] = {}
    held: list[Held] = []
    line = ""
    for need in run.needs:
        limit = book.limit(need.limit) or _define_on_first_use(book, need, run.quota)
        if limit is None:
            held.append(rules.missing(need.limit, need.name))
            if need.gate not in run.gates:
                line = line or need.limit
            continue
        need = for_value(need, limit, run.payload)
        found[need.standing] = limit
        standing = book.standing(need.standing)
        refused = rules.refusal(limit, standing, estimate, book.now_ms, is_new=run.is_new)
        if refused is not None:
            refused = _ask_once(book, need.standing, limit, refused, run)
        elif standing.lines and not was_called:
            is_behind = limit_lines.is_behind(book, need.standing, run.line, run.execution_id)
            refused = rules.behind(limit, standing) if is_behind else None
        if refused is not None:
            held.append(refused)
            if (
                not line
                and refused.on_hard_limit == "wait"
                and _needs_line(run, need, limit, standing, refused)
            ):
                line = need.standing
    return found, tuple(held), line


def for_value(need: Need, limit: Limit, payload: Payload) -> Need:
    """Return a need with the standing that the limit's current `per` gives it."""
    standing = standing_of(need.limit, payload, limit.per) if limit.per else need.limit
    return need if standing == need.standing else replace(need, standing=standing)


def _define_on_first_use(book: Book, need: Need, quota: KindQuota | None) -> Limit | None:
    """Define the quota of a task from its first run; other limits are created explicitly."""
    if quota is None or not need.name.startswith("kind:"):
        return None
    limit = rules.limit_from(need.name, quota, book.now_ms)
    book.define(need.limit, limit)
    return limit


def _ask_once(book: Book, key: str, limit: Limit, held: Held, run: Admit) -> Held:
    """Let one run ask a person about a spent budget; the others wait."""
    if held.on_hard_limit != "ask":
        return held
    standing = book.standing(key)
    asked_for = rules.asks_for(limit, standing, held.dimension)
    if standing.asked_for == asked_for:
        return replace(held, on_hard_limit="wait")
    book.stand(key, replace(standing, asked_for=asked_for, asking_until_ms=run.expires_at_ms))
    return held


def confirm_question(book: Book, run: Admit, held: Held) -> None:
    """Note that a run is suspended with its question about a budget."""
    for need in run.needs:
        if need.limit == key_of(held.concept, held.name) and (limit := book.limit(need.limit)) is not None:
            key = for_value(need, limit, run.payload).standing
            book.stand(key, replace(book.standing(key), asking_until_ms=0))


def _needs_line(run: Admit, need: Need, limit: Limit, standing: Standing, held: Held) -> bool:
    """Say whether a denied run waits in line, because closing its gate would hold up runs that have room."""
    if need.gate not in run.gates:
        return True
    if held.reason is HeldBy.RATE and limit.counts_runs:
        return True  # resumed runs have room, and share the gate
    if standing.lines or standing.called:
        return True  # called runs have room, and share the gate
    is_closed = bool(limit.closed_until_ms) and held.until_ms == limit.closed_until_ms
    return need.standing != need.limit and not is_closed


def _retry_at_ms(book: Book, holder: Holder, held: Sequence[Held]) -> int:
    """Return when a run tries again that waits for a refused reservation."""
    pause_ms = (book.now_ms - holder.since_ms) // 4
    pause_ms = min(max(pause_ms, limits.WANTED_LOOKED_AT_MS), limits.WANTED_LOOKED_AT_MAX_MS)
    return min([book.now_ms + pause_ms, *(each.until_ms for each in held if each.until_ms is not None)])


def _remember_wanted(book: Book, holder: Holder) -> None:
    """Remember a refused reservation for a while, without any share."""
    is_running = any(share.runs for share in holder.shares.values())
    until_ms = book.now_ms + limits.WANTED_KEPT_MS if is_running else holder.check_at_ms
    book.hold(holder.execution_id, replace(holder, shares={}, check_at_ms=until_ms, runs_on=False))


def resumable(book: Book, key: str) -> list[ExecutionId]:
    """Name the runs that paused for a refused reservation that this budget has room for now."""
    limit = book.limit(key)
    return [
        holder.execution_id
        for holder in book.holders()
        if not holder.shares
        and holder.refused_by == key
        and limit is not None
        and rules.refusal(limit, book.standing(key), holder.wanted, book.now_ms) is None
    ]


# Releasing ----------------------------------------------------------------------------------------------------------


def release(book: Book, *runs: Release) -> None:
    """Take back the shares of runs, and enter their usage in the ledger."""
    freed: dict[str, list[Share]] = {}
    for run in runs:
        holder = book.holder(run.execution_id)
        if run.runs_until_ms is not None and _keep_for_task(book, run, holder, run.runs_until_ms):
            continue
        if holder is None or (run.lease_epoch is not None and holder.lease_epoch > run.lease_epoch):
            continue
        if run.spares_task and holder.runs_on and holder.check_at_ms > book.now_ms:
            continue
        for key, share in holder.shares.items():
            freed.setdefault(key, []).append(share)
            if share.used:
                ledger.note(book, key.partition("~")[0], ledger.entry_of(holder, share, book.now_ms))
        book.hold(run.execution_id, None)
        if run.goes_on and holder.wanted:
            _remember_wanted(book, holder)
    for key, shares in freed.items():
        standing = book.standing(key)
        for share in shares:
            standing = rules.leave(standing, share)
        book.stand(key, standing)


def _keep_for_task(book: Book, run: Release, holder: Holder | None, until_ms: int) -> bool:
    """Keep the entry of a run whose lease was ended from outside; return whether it stays."""
    if holder is not None and holder.lease_epoch == run.lease_epoch:
        if holder.shares and until_ms > book.now_ms:
            book.hold(run.execution_id, replace(holder, runs_on=True, check_at_ms=until_ms))
            return True
        return holder.is_over
    if holder is not None and holder.runs_on:
        return holder.check_at_ms > book.now_ms
    if run.lease_epoch is None or (holder is not None and holder.lease_epoch > run.lease_epoch):
        return False
    release(book, replace(run, runs_until_ms=None))
    over = Holder(
        execution_id=run.execution_id,
        lease_epoch=run.lease_epoch,
        kind="",
        since_ms=book.now_ms,
        check_at_ms=book.now_ms + limits.HOLDERS_CHECKED_WITHIN_MS,
        is_over=True,
    )
    book.hold(run.execution_id, over)
    return True


def _await_release(book: Book, holder: Holder) -> Holder:
    """Keep the shares of an ended lease for a while. Its release may be under way, and says if the task goes on."""
    if not holder.runs_on and any(share.runs and not share.is_called for share in holder.shares.values()):
        until_ms = max(holder.check_at_ms, book.now_ms + limits.HOLDERS_CHECKED_WITHIN_MS)
        book.hold(holder.execution_id, holder := replace(holder, runs_on=True, check_at_ms=until_ms))
    return holder


def release_called(book: Book, execution_ids: Iterable[ExecutionId]) -> None:
    """Take back the slots of runs that were called from a line and no longer wait."""
    for execution_id in execution_ids:
        holder = book.holder(execution_id)
        if holder is not None and any(share.is_called for share in holder.shares.values()):
            release(book, Release(execution_id))


def release_worker(book: Book, worker_instance: str, dead_at_ms: int) -> None:
    """Take back the shares of a dead worker's runs. One that lives after all keeps those of its later leases."""
    own = [
        holder
        for holder in book.holders()
        if holder.worker_instance == worker_instance and holder.since_ms <= dead_at_ms
    ]
    release(book, *(Release(holder.execution_id, holder.lease_epoch) for holder in own))


def release_lost(
    book: Book, checked: Iterable[Holder], leases: Mapping[ExecutionId, tuple[int, int]]
) -> None:
    """Take back the shares of checked holders whose lease is over. `leases` has the epoch and expiry of live ones."""
    for holder in checked:
        epoch, expires_at_ms = leases.get(holder.execution_id, (None, 0))
        known = book.holder(holder.execution_id)
        if known is None or known.lease_epoch != holder.lease_epoch:
            continue
        if epoch == holder.lease_epoch:
            # The lease may run by another clock than the book's.
            later_ms = book.now_ms + limits.HOLDERS_CHECKED_WITHIN_MS
            at_ms = expires_at_ms if expires_at_ms > book.now_ms else later_ms
            book.hold(holder.execution_id, replace(known, check_at_ms=max(at_ms, known.check_at_ms)))
        else:
            # Its lease may have been ended from outside since it was read.
            _await_release(book, known)
            release(book, Release(holder.execution_id, holder.lease_epoch, spares_task=True))
    book.check_at_ms = min((holder.check_at_ms for holder in book.holders()), default=None)
