"""Claims in one namespace: the store leases runs, then their limits admit or deny them.

Leasing comes first, so that every holder of a limit has a lease whose end can be read. What must stay true: a claim
returns no lease with limits that the book has not admitted.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Final, NamedTuple

from msgspec.structs import replace

from flowfabric.backends.claim_ids import Asking, ClaimIds
from flowfabric.backends.composed.limits.book import (
    RELEASED_WITHIN_S,
    AdmitRequest,
    Request,
    Rooms,
    SharedBook,
    wants_of_runs,
)
from flowfabric.backends.composed.limits.denials import count_held, deny
from flowfabric.backends.composed.limits.gates import POLL_S, Gates, StoreClaim
from flowfabric.backends.composed.limits.implied import ImpliedLimits
from flowfabric.backends.composed.limits.lines import Lines, Spawn
from flowfabric.backends.deciding import Decider
from flowfabric.contract import limits
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import ExecutionReadContext, ExecutionSnapshot
from flowfabric.contract.gates import GATE
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import NO_KIND, Lease, LeaseClaim, LeasesClaimed
from flowfabric.contract.limit import Held, Need, only_readable
from flowfabric.contract.merged import without_parts
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import MERGED_TAG
from flowfabric.contract.transient import suppress_refusal
from flowfabric.deadlines import within
from flowfabric.rules import admission as rules, limit_lines
from flowfabric.rules.admission import Admit, Denial, Release
from flowfabric.rules.limit_book import Book

DENIED_MAX: Final = 8
"""How often one claim leases again, without a pause, after all its leases were denied."""
LINED_UP_MAX: Final = 64
"""How often it does so besides because runs went into lines, and how many runs it leases at a time in the end."""
ADMITTED_MAX: Final = 65_536
DRAIN_AFTER: Final = 4
"""Admissions in quick succession, without a denial, after which releases wait for the next one."""
HANDED_BACK_WITHIN_S: Final = 5.0
"""How long a cancelled claim takes at most to hand its leases back."""

Denials = dict[ExecutionId, Denial]


class RunLimits(NamedTuple):
    """The limits of a run that this process has admitted."""

    book: str
    needs: tuple[Need, ...]


class _Pending(NamedTuple):
    """Leases whose admission is queued."""

    leases: Sequence[Lease]
    runs: dict[ExecutionId, Admit]
    """The ones with limits."""
    request: Request | None
    """None: the book is not needed."""
    most: int


class Admission:
    """The limits of one namespace, as one process applies them."""

    def __init__(
        self,
        decided: Decider,
        name: str,
        admitted: OrderedDict[ExecutionId, RunLimits],
        with_implied: set[str],
        spawn: Spawn,
    ) -> None:
        """`name` is the book's. `admitted` and `with_implied`, the books with implied limits, span all namespaces."""
        self._decided: Final = decided
        self._name: Final = name
        self._admitted: Final = admitted
        self._with_implied: Final = with_implied
        self._spawn: Final = spawn
        self.book: Final = SharedBook(decided, name, self._observe)
        self.implied: Final = ImpliedLimits(self.book)
        self._gates: Final = Gates(self.book, self.implied, self.refresh)
        self._lines: Final = Lines(decided, self.book, spawn)
        self._claim_ids: Final = ClaimIds()
        self._streak = 0
        self._streak_ends_at = 0.0

    async def refresh(self) -> None:
        """Read the implied limits again."""
        for gone in await self.implied.refresh():
            self._gates.open(gone)
        if self.implied:
            self._with_implied.add(self._name)
        else:
            self._with_implied.discard(self._name)

    def _observe(self, rooms: Rooms, calls: tuple[limit_lines.Call, ...]) -> None:
        self._gates.update(rooms)
        self._lines.call(calls)

    # Claiming -----------------------------------------------------------------------------------------------------

    async def claim(self, store_claim: StoreClaim, command: LeaseClaim) -> LeasesClaimed:
        """Lease runs, and return the admitted ones."""
        asking = self._claim_ids.ask(command)
        if self._lines.joined:
            await self._lines.wait_settled()
        began = time.monotonic()
        if self._gates:
            command.check()
            await self.book.wait_settled()  # earlier releases make room for this claim
            return await self._claim_until_admitted(store_claim, command, asking, began, None)
        # Before the lease: nothing is awaited between a lease without limits and its answer. A claim that recovers
        # leases must not wait here, or they are handed back meanwhile.
        if began >= self.implied.fresh_until and command.kinds != (NO_KIND,):
            await self.refresh()
        claimed = await store_claim(command)
        # An implied limit may have come while the claim waited.
        if self._name not in self._with_implied and time.monotonic() < self.implied.fresh_until:
            for lease in claimed.leases:
                if GATE in lease.route:
                    break
            else:  # no lease has limits
                if len(asking.take(claimed.leases)) == len(claimed.leases):
                    return claimed
        return await self._claim_until_admitted(store_claim, command, asking, began, claimed.leases)

    async def _claim_until_admitted(
        self,
        store_claim: StoreClaim,
        command: LeaseClaim,
        asking: Asking,
        began: float,
        leases: tuple[Lease, ...] | None,
    ) -> LeasesClaimed:
        """Admit the first `leases`, if there are any yet, and lease again while all are denied."""
        until = began + command.wait_ms / 1_000
        most, denied, lined_up = command.max_tasks, 0, 0
        while True:
            if leases is None and self._gates:
                leases = await self._gates.claim(store_claim, replace(command, max_tasks=most), until)
            elif leases is None:
                left_ms = max(0, int((until - time.monotonic()) * 1_000))
                leases = (await store_claim(replace(command, wait_ms=left_ms, max_tasks=most))).leases
            joined = self._lines.joined
            if leases and (admitted := await self._admit_claimed(command, asking, leases)):
                return LeasesClaimed(leases=admitted)
            if self._lines.joined > joined and lined_up < LINED_UP_MAX:
                # Runs in line are out of the way of the runs behind them.
                lined_up += 1
                most = min(2 * most, LINED_UP_MAX)
            elif leases:
                denied += 1
            if time.monotonic() >= until and (not leases or denied > DENIED_MAX):
                return LeasesClaimed(leases=())
            if denied > DENIED_MAX:
                await asyncio.sleep(POLL_S)  # other processes take the room each time
            leases = None

    async def _admit_claimed(
        self, command: LeaseClaim, asking: Asking, leases: Sequence[Lease]
    ) -> tuple[Lease, ...]:
        """Admit the leases of a claim. If the claim is cancelled meanwhile, finish that and hand them back."""
        worker, most = command.worker_instance, command.max_tasks
        is_known = time.monotonic() < self.implied.fresh_until and not any(
            map(self.implied.needs_reading, leases)
        )
        pending = self._submit(leases, worker, most, leases) if is_known else None
        finishing: asyncio.Task[tuple[Lease, ...]] | None = None

        def finish() -> asyncio.Task[tuple[Lease, ...]]:
            work = self._finish(pending) if pending is not None else self.admit(leases, worker, most)
            return asyncio.create_task(work)

        try:
            # The usual case needs no task of its own.
            if pending is not None and await _is_all_admitted(pending):
                return asking.take(self._note_admitted(pending, {}))
            finishing = finish()
            return asking.take(await asyncio.shield(finishing))
        except asyncio.CancelledError:
            with suppress(FlowFabricError, TimeoutError):
                async with within(HANDED_BACK_WITHIN_S):
                    await asking.hand_back(
                        await (finishing or finish()), self._decided.stores["lease"].release
                    )
            raise

    # Admitting ----------------------------------------------------------------------------------------------------

    async def admit(
        self, leases: Sequence[Lease], worker: str, most: int = limits.CLAIM_TASKS_MAX
    ) -> tuple[Lease, ...]:
        """Return at most `most` leases that their limits admit; the others go back."""
        if leases and time.monotonic() >= self.implied.fresh_until:
            await self.refresh()
        counted = leases
        if any(map(self.implied.needs_reading, leases)):
            counted = await asyncio.gather(*map(self._with_arguments, leases))
        return await self._finish(self._submit(leases, worker, most, counted))

    async def _with_arguments(self, lease: Lease) -> Lease:
        """Read the arguments that a lease lacks, if `per` may count by them."""
        if self.implied.needs_reading(lease):
            await self.implied.read_defaults(self._decided.stores["worker"], lease.namespace, lease.kind)
            if MERGED_TAG in lease.tags:
                with suppress_refusal():  # its worker meets the same, and fails the run
                    return replace(lease, input=await self.read_input(lease))
        return lease

    async def read_input(self, run: Lease | ExecutionSnapshot) -> Payload:
        """Read a run's input as limits see it."""
        stores = self._decided.stores
        await self.implied.read_defaults(stores["worker"], run.namespace, run.kind)
        read = ExecutionReadContext(execution_id=run.execution_id, in_parts=True)
        payload = without_parts((await stores["execution"].read_context(read)).input)
        return self.implied.input_of(run.kind, only_readable(payload) if MERGED_TAG in run.tags else payload)

    def _submit(self, leases: Sequence[Lease], worker: str, most: int, counted: Sequence[Lease]) -> _Pending:
        """`counted` are the same leases, with their inputs as limits see them."""
        runs = {lease.execution_id: run for lease in counted if (run := self.implied.run_of(lease, worker))}
        rule = partial(self._admit_each, leases, runs, most)
        if len(leases) > most:
            request = Request(rule, wants_of_runs([*runs.values()]))
        else:
            request = AdmitRequest(rule, [*runs.values()]) if runs else None
        return _Pending(leases, runs, request and self.book.submit(request), most)

    def _admit_each(
        self, leases: Sequence[Lease], runs: dict[ExecutionId, Admit], most: int, book: Book
    ) -> Denials:
        """Decide run by run, where the book could not admit all at once."""
        limit_lines.load_ends(book, {need.standing for run in runs.values() for need in run.needs})
        denials: Denials = {}
        for at, lease in enumerate(leases):
            if at - len(denials) >= most:
                denials[lease.execution_id] = Denial()
            elif (run := runs.get(lease.execution_id)) and (denial := rules.admit(book, run)):
                denials[lease.execution_id] = denial
        self.implied.note_per(book.per())
        return denials

    async def _finish(self, pending: _Pending) -> tuple[Lease, ...]:
        """Wait for the book's decision, put the denied runs back, and return the other leases."""
        leases, runs, request, _ = pending
        try:
            denials: Denials = (request and await request.outcome()) or {}
        except FlowFabricError:
            if others := await self._hold_back(pending):
                return others
            raise
        admitted = self._note_admitted(pending, denials)
        denied = [(lease, denials[lease.execution_id]) for lease in leases if lease.execution_id in denials]
        for lease, denial in denied:
            count_held(denial.held)
            if denial.held:
                self._gates.close(lease, runs[lease.execution_id], denial)

        async def confirm(lease: Lease, held: Held) -> None:
            with suppress(FlowFabricError):  # then a second run asks
                await self.book.decide(
                    lambda book: rules.confirm_question(book, runs[lease.execution_id], held)
                )

        denying = (deny(self._decided, lease, denial, partial(confirm, lease)) for lease, denial in denied)
        waits = await asyncio.gather(*denying, return_exceptions=True)
        # After an error a run may be delayed all the same, so it joins, too.
        delayed = compress(denied, waits)
        await self._lines.join(
            [(runs[lease.execution_id], denial) for lease, denial in delayed if denial.line]
        )
        for error in waits:
            if isinstance(error, BaseException):
                raise error
        return admitted

    def _note_admitted(self, pending: _Pending, denials: Denials) -> tuple[Lease, ...]:
        for execution_id, run in pending.runs.items():
            if execution_id not in denials:
                self._admitted[execution_id] = RunLimits(self._name, run.needs)
        while len(self._admitted) > ADMITTED_MAX:  # other processes have ended them
            self._admitted.popitem(last=False)
        now = time.monotonic()
        self._streak = self._streak + 1 if now < self._streak_ends_at and not denials else 0
        self._streak_ends_at = now + RELEASED_WITHIN_S
        return tuple([lease for lease in pending.leases if lease.execution_id not in denials])

    async def _hold_back(self, pending: _Pending) -> tuple[Lease, ...]:
        """Put runs with limits back while the book is away; return other leases, as many as the claim takes.

        Return none if a run could not be put back: only a repetition of the claim finds its lease.
        """
        others = [lease for lease in pending.leases if lease.execution_id not in pending.runs]
        limited = [lease for lease in pending.leases if lease.execution_id in pending.runs]
        for lease in limited:
            self._gates.close_unread(lease, pending.runs[lease.execution_id])
        denying = (deny(self._decided, lease, Denial()) for lease in (*limited, *others[pending.most :]))
        with suppress(TimeoutError):
            async with within(HANDED_BACK_WITHIN_S):
                # All end before the answer: a repetition must not get a lease that is on its way back.
                ends = await asyncio.gather(*denying, return_exceptions=True)
                if any(isinstance(end, BaseException) for end in ends):
                    return ()
        return tuple(others[: pending.most])

    # Releasing ----------------------------------------------------------------------------------------------------

    def release(self, run: Release) -> None:
        """Queue the release of a run; it shares the commit of the next admission if that is about to come."""
        if run.runs_until_ms is not None:
            may_wait = False
        elif self._gates:
            may_wait = self._gates.hand_over(run.needs)
        else:
            is_draining = self._streak >= DRAIN_AFTER and time.monotonic() < self._streak_ends_at
            may_wait = is_draining and not self._lines.joined
        self.book.release(run, may_wait=may_wait)

    def close(self) -> None:
        """Finish queued releases and lines in the background."""
        self._lines.close()
        if self.book.has_releases:
            self.book.flush()
            self._spawn(self.book.wait_settled())


async def _is_all_admitted(pending: _Pending) -> bool:
    try:
        return pending.request is None or not await pending.request.outcome()
    except FlowFabricError:
        return False
