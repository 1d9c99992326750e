"""Stores behind a codec: their callers see payloads as they were, and the store gets them encoded.

This is the one place that knows which commands and replies carry whose payloads. Everything else passes as it is.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from itertools import islice
from typing import Any, Final, TypeVar, cast
from uuid import UUID, uuid5

import msgspec
from msgspec.structs import replace

from flowfabric.backends.creating import item_of
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptWriteLog
from flowfabric.contract.backend import Capabilities, Stores
from flowfabric.contract.creating import says_the_same
from flowfabric.contract.errors import (
    Corrupt,
    FlowFabricError,
    IdempotencyConflict,
    Refused,
)
from flowfabric.contract.execution import (
    ExecutionComplete,
    ExecutionContext,
    ExecutionCreate,
    ExecutionCreateMany,
    ExecutionFail,
    ExecutionProgress,
    ExecutionReadContext,
    ExecutionsCreated,
    ItemRefused,
    ResultCompleted,
)
from flowfabric.contract.flow import FlowCall, FlowCalled, FlowCreate
from flowfabric.contract.flow_graph import FlowMember, digest_of, member_id, namings
from flowfabric.contract.ids import ExecutionId, Namespace, PartitionCounts, mint_execution_id, mint_uuid
from flowfabric.contract.lease import LeasesClaimed, LeaseTaken
from flowfabric.contract.merged import in_parts, parts_in
from flowfabric.contract.operations import OPERATIONS
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import MERGED_TAG
from flowfabric.contract.schedule import (
    SchedulePublish,
    ScheduleSet,
    ScheduleSnapshot,
    TaskSchedule,
    carrier_id,
    registry_id,
)
from flowfabric.contract.signal import (
    SignalDecide,
    SignalDeliver,
    SignalDeliverMany,
    SignalInfo,
    SignalPage,
    SignalSend,
)
from flowfabric.contract.states import FrameMode
from flowfabric.contract.step import BEGUN_ANEW, Journal, StepsRestart, StepsStore
from flowfabric.contract.stream import Frame, FrameInput, FramePage, StreamAppend
from flowfabric.contract.transient import after_change, is_unanswered, suppress_refusal
from flowfabric.payloads import sealing
from flowfabric.payloads.codec import PayloadCodec, together
from flowfabric.payloads.keys import Keys
from flowfabric.payloads.sealing import Field

AnyStores = TypeVar("AnyStores", bound=Stores)
Carry = Callable[[Any], Awaitable[Any]]
"""Carries out an operation of the store."""
_OF_KEYS: Final = UUID("9c1d1f4e-5a0b-4c39-8f0e-6b7e0f0b7a11")
"""Makes the names of the folders of idempotency keys."""


def behind(codec: PayloadCodec, stores: AnyStores) -> AnyStores:
    """Return stores behind a codec, unless they are behind one."""
    return stores if isinstance(stores, CodecStores) else cast("AnyStores", CodecStores(stores, codec))


class CodecStores:
    """The stores of all concepts, behind a codec. All that they can do besides, this can."""

    def __init__(self, inner: Any, codec: PayloadCodec) -> None:
        self.inner: Final = inner
        self.codec: Final = codec
        self._capabilities: Capabilities | None = None
        for concept in {operation.concept for operation in OPERATIONS.values()}:
            setattr(self, concept, _Concept(self, getattr(inner, concept)))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.inner  # a fact about one holds for the other

    def __hash__(self) -> int:
        return hash(self.inner)

    async def follow(self, command: Any) -> AsyncGenerator[Any]:
        """Yield the pages of a stream, for stores that have a way of their own to follow it."""
        async with aclosing(self.inner.follow(command)) as pages:
            async for page in pages:
                yield await self._decode(command, page)

    async def another(self) -> Any:
        """Return the stores for calls from another event loop, as they are: leases and heartbeats carry no payloads."""
        found = await self.inner.another()
        return self if found is self.inner else found

    async def carry_out(self, carry: Carry, command: Any) -> Any:
        """Carry out an operation with an encoded command, and decode its reply."""
        match command:
            case ExecutionCreate():
                return await self._create(carry, command)
            case ExecutionCreateMany():
                return await self._create_many(carry, command)
            case FlowCreate(flow_id=str() as flow_id) if self.codec.keys is not None and command.members:
                reply = await self._create_flow(carry, command, flow_id)
            case FlowCall():
                return await self._call(carry, command)
            case _:
                reply = await carry(await self._encode(command))
        return await self._decode(command, reply)

    # Commands -----------------------------------------------------------------------------------------------------

    async def _encode(self, command: Any, *, is_new: bool = False) -> Any:
        """Return a command as the store gets it."""
        encode = self.codec.encode
        match command:
            case ExecutionComplete(execution_id=run, result=Payload() as result):
                return replace(command, result=await encode(result, Field("result", of=run), run))
            case StepsStore(execution_id=run):
                fields = [Field("step", each.name, run) for each in command.steps]
                payloads = await together(
                    encode(each.payload, field, run)
                    for each, field in zip(command.steps, fields, strict=True)
                )
                steps = zip(command.steps, payloads, strict=True)
                return replace(command, steps=tuple([replace(each, payload=new) for each, new in steps]))
            case StepsRestart(execution_id=run):
                return replace(
                    command, input=await encode(command.input, Field("step", BEGUN_ANEW, run), run)
                )
            case FlowCreate():
                flow_id = command.flow_id or mint_execution_id(await self._counts())
                members = await self._members(command.members, flow_id, is_new=is_new)
                await self._keep_for_members(command.members, flow_id, flow_id)
                return replace(command, flow_id=flow_id, members=members)
            case FlowCall():
                encoded = replace(command, members=await self._members(command.members, command.execution_id))
                return replace(encoded, former_digests=self._former_digests(encoded))
            case SignalSend(execution_id=run, key=key):
                field = Field("signal", key, run, mint_uuid())
                return replace(command, payload=await encode(command.payload, field, run))
            case SignalDecide(execution_id=run):
                field = Field("signal", "", run, mint_uuid())
                return replace(command, payload=await encode(command.payload, field, run))
            case SignalDeliver():
                field = Field("signal", "", command.execution_id or "", mint_uuid())
                return replace(command, payload=await encode(command.payload, field))
            case SignalDeliverMany():
                return replace(command, signals=tuple([await self._encode(each) for each in command.signals]))
            case ScheduleSet(name=name):
                return replace(
                    command, input=await self._encode_schedule_input(command, command.namespace, name)
                )
            case SchedulePublish(namespace=namespace):
                inputs = [
                    await self._encode_schedule_input(each, namespace, each.kind)
                    for each in command.schedules
                ]
                schedules = zip(command.schedules, inputs, strict=True)
                return replace(
                    command, schedules=tuple([replace(each, input=new) for each, new in schedules])
                )
            case StreamAppend():
                frames = await together(self._frame(command, each) for each in command.frames)
                return replace(command, frames=tuple(frames))
            case _:
                return self._seal_texts(command) if self.codec.keys is not None else command

    def _seal_texts(self, command: Any) -> Any:
        """Return a command with messages encrypted."""
        seal = self.codec.seal_text
        match command:
            case ExecutionFail(execution_id=run):
                return replace(
                    command,
                    message=seal(command.message, run, limits.FAILURE_MESSAGE_BYTES_MAX),
                    traceback=seal(command.traceback, run, limits.TRACEBACK_BYTES_MAX),
                )
            case ExecutionProgress(execution_id=run, message=str(message)):
                return replace(command, message=seal(message, run, limits.REASON_BYTES_MAX))
            case AttemptWriteLog(execution_id=run):
                lines = [
                    replace(each, text=seal(each.text, run, limits.LOG_LINE_BYTES_MAX))
                    for each in command.lines
                ]
                return replace(command, lines=tuple(lines))
            case _:
                return command

    async def _members(
        self, members: Sequence[FlowMember], owner: ExecutionId, *, is_new: bool = False
    ) -> tuple[FlowMember, ...]:
        async def call_encoded(member: FlowMember) -> FlowMember:
            into = [each.into for each in member.after if each.into.startswith("/")]
            field = _input_of(member, owner)
            encoded = await self.codec.encode(member.input, field, owner, into, is_new=is_new)
            return replace(member, input=encoded)

        return tuple(await together(call_encoded(member) for member in members))

    def _former_digests(self, encoded: FlowCall) -> tuple[str, ...]:
        """Return the digests that an encrypted call had under the former names of its tasks."""
        caller, is_first_start = encoded.execution_id, encoded.fence and encoded.fence.lease_epoch == 1
        if self.codec.keys is None or is_first_start:
            return ()
        return tuple(
            digest_of(
                [
                    replace(each, input=self.codec.reseal(each.input, _input_of(each, caller), caller))
                    for each in members
                ]
            )
            for members in islice(namings(encoded.members, encoded.formerly), 1, None)
        )

    async def _encode_schedule_input(
        self, schedule: ScheduleSet | TaskSchedule, namespace: Namespace, name: str
    ) -> Payload:
        """Encode the input of a schedule. Large values stay while the schedule or one of its runs is there."""
        carrier: ExecutionId | None = None
        if self.codec.needs_run(schedule.input):
            namespace = (await self._learn()).resolve(namespace)
            carrier = carrier_id(registry_id(namespace, await self._counts()), name)
        field = Field("input", schedule.kind, salt=f"{namespace} {name}")
        encoded = await self.codec.encode(schedule.input, field, carrier)
        if carrier is not None and self.codec.large is not None:
            await self.codec.large.keep_for_schedule(namespace, name, carrier)
        return encoded

    async def _frame(self, command: StreamAppend, frame: FrameInput) -> FrameInput:
        run = command.execution_id
        if frame.mode is FrameMode.SUMMARY:
            return replace(frame, payload=self.codec.seal_patch(frame.payload, run))
        field = Field("frame", "", run, f"{command.attempt_index}.{frame.sequence}")
        return replace(frame, payload=await self.codec.encode(frame.payload, field, run))

    async def _call(self, carry: Carry, command: FlowCall) -> FlowCalled:
        """Call runs. Their large inputs lie with the caller, and are kept as long as these runs are there."""
        large, members, caller = self.codec.large, command.members, command.execution_id
        encoded = await self._encode(command)
        if large is None or not any(self.codec.may_go_outside(each.input) for each in members):
            return await carry(encoded)
        key, kind = f"{command.fence and command.fence.lease_epoch} {command.name}", members[0].kind
        if command.outlives:
            await large.begin_submit(caller, key, kind)
        called: FlowCalled = await carry(encoded)
        with after_change("the call has begun"):
            if len(members) > 1 or any(each.is_flow for each in members):
                await self._keep_for_members(members, called.child_id, caller)
            else:
                await large.keep_also_for(called.child_id, caller)
            if command.outlives:
                await large.confirm_submit(caller, key)
        return called

    async def _keep_for_members(
        self, members: Sequence[FlowMember], flow_id: ExecutionId, owner: ExecutionId
    ) -> None:
        """Keep the values of `owner` for each member with a large input: its retention may be the longer one."""
        large = self.codec.large
        if large is not None:
            runs = [
                member_id(flow_id, each.name) for each in members if self.codec.may_go_outside(each.input)
            ]
            await together(large.keep_also_for(run, owner) for run in runs)

    # Creating -----------------------------------------------------------------------------------------------------

    async def _create(self, carry: Carry, command: ExecutionCreate) -> Any:
        """Create an execution; a repetition is one as well when the store sees other bytes for the same input."""
        encoded = await self._encode_create(command)
        try:
            return await carry(encoded)
        except IdempotencyConflict as conflict:
            first = await self._as_first_sent(encoded, conflict.details.get("execution_id"))
            if first is None:
                raise
            return await carry(first)

    async def _create_many(self, carry: Carry, command: ExecutionCreateMany) -> ExecutionsCreated:
        encoded = await together(map(self._encode_create, command.executions))
        created: ExecutionsCreated = await carry(replace(command, executions=tuple(encoded)))
        results = list(created.results)
        for at, result in enumerate(results):
            if isinstance(result, ItemRefused) and result.code == IdempotencyConflict.code:
                try:
                    with suppress_refusal():
                        if first := await self._as_first_sent(
                            encoded[at], result.details.get("execution_id")
                        ):
                            results[at] = await self.inner.execution.create(first)
                except FlowFabricError as error:  # the other items have their outcomes
                    results[at] = item_of(error)
        return replace(created, results=tuple(results))

    async def _create_flow(self, carry: Carry, command: FlowCreate, flow_id: ExecutionId) -> Any:
        """Create a workflow; a repetition is one as well when the keys were replaced since."""
        try:
            return await carry(await self._encode(command, is_new=True))
        except IdempotencyConflict as conflict:
            member = member_id(flow_id, command.members[0].name)
            try:
                first = await self.inner.execution.read_context(ExecutionReadContext(execution_id=member))
            except Refused as error:
                raise (error if is_unanswered(error) else conflict) from None
            self.codec.note_key(flow_id, first.input)
            return await carry(await self._encode(command))

    async def _as_first_sent(self, encoded: ExecutionCreate, execution_id: Any) -> ExecutionCreate | None:
        """Return a create with the bytes that its key was first used with, if they stand for the same; else None."""
        if execution_id is None:
            return None
        try:
            read = self.inner.execution.read_context
            first: Payload = (await read(ExecutionReadContext(execution_id=execution_id))).input
            field = Field("input", encoded.kind)
            one, other = (self.codec.comparison_form(each, field) for each in (first, encoded.input))
        except (Refused, Corrupt) as error:
            if is_unanswered(error):
                raise
            return None
        is_same = first != encoded.input and (one == other or says_the_same(one, other))
        return replace(encoded, input=first) if is_same else None

    async def _encode_create(self, command: ExecutionCreate) -> ExecutionCreate:
        # The id of such a run follows from its namespace.
        if command.idempotency_key and self.codec.needs_run(command.input):
            command = replace(command, namespace=(await self._learn()).resolve(command.namespace))
        return await encode_create(self.codec, command, self._counts)

    async def _counts(self) -> PartitionCounts:
        return (await self._learn()).partitions

    async def _learn(self) -> Capabilities:
        known = self._capabilities
        if known is None:
            known = self._capabilities = await self.inner.capabilities()
        return known

    # Replies ------------------------------------------------------------------------------------------------------

    async def _decode(self, command: Any, reply: Any) -> Any:
        """Return a reply with payloads as they were. The input of a lease stays for `input_of`."""
        codec = self.codec
        match reply:
            case LeasesClaimed():
                for lease in reply.leases:
                    codec.note_key(lease.execution_id, lease.input)
                return reply
            case LeaseTaken(lease=lease):
                codec.note_key(lease.execution_id, lease.input)
                return reply
            case ExecutionContext():
                field = Field("input", reply.kind)
                if MERGED_TAG in reply.tags:
                    return replace(
                        reply, input=await self._decode_merged(reply.input, field, reply.results_of)
                    )
                return replace(reply, input=await codec.decode(reply.input, field))
            case ResultCompleted(result=Payload() as result):
                if reply.attempt_index is None:  # it was put together from results of others
                    return replace(
                        reply, result=await self._decode_merged(result, Field("result"), reply.results_of)
                    )
                field = Field("result", of=reply.execution_id)
                return replace(reply, result=await codec.decode(result, field))
            case ScheduleSnapshot():
                return replace(reply, input=await codec.decode(reply.input, Field("input", reply.kind)))
            case Journal():
                return await self._journal(reply, command.execution_id)
            case SignalPage() if not command.without_payloads:
                return replace(reply, signals=await self._signals(reply.signals, command.execution_id))
            case FramePage():

                async def decode_reply(frame: Frame) -> Frame:
                    field = Field("frame", of=command.execution_id)
                    return replace(frame, payload=await codec.decode(frame.payload, field))

                frames = tuple(await together(decode_reply(frame) for frame in reply.frames))
                reply = replace(reply, frames=frames)
            case _:
                pass
        return reply if codec.keys is None else with_texts(reply, codec.keys)

    async def _decode_merged(
        self, payload: Payload, field: Field, results_of: Sequence[ExecutionId] | None
    ) -> Payload:
        """Decode a value with results of other runs. Those that are not in it yet are decoded when they are read.

        results_of: the runs; None from servers of earlier versions, which do not name them.
        """
        merged = parts_in(payload)
        if merged is None:
            return await self.codec.decode_merged(
                payload, field, None if results_of is None else frozenset(results_of)
            )
        document = await self.codec.decode(Payload(bytes(merged.document)), field)
        return in_parts(document.data, merged.parts)

    async def _journal(self, journal: Journal, run: ExecutionId) -> Journal:
        for step in journal.steps[:1]:
            self.codec.note_key(run, step.payload)
        steps = [
            replace(step, payload=self.codec.decode_small(step.payload, Field("step", step.name, run)))
            for step in journal.steps
        ]
        return replace(journal, steps=tuple(steps), signals=await self._signals(journal.signals, run))

    async def _signals(self, signals: Sequence[SignalInfo], run: ExecutionId) -> tuple[SignalInfo, ...]:
        async def decode_reply(signal: SignalInfo) -> SignalInfo:
            field = Field("signal", signal.waitpoint, run)
            return replace(signal, payload=await self.codec.decode(signal.payload, field))

        return tuple(await together(decode_reply(signal) for signal in signals))


class _Concept:
    """The operations of one concept."""

    def __init__(self, stores: CodecStores, inner: Any) -> None:
        self._stores: Final = stores
        self._inner: Final = inner

    def __getattr__(self, verb: str) -> Any:
        inner: Any = getattr(self._inner, verb)

        async def carry_out(command: Any) -> Any:
            return await self._stores.carry_out(inner, command)

        setattr(self, verb, carry_out)
        return carry_out


async def encode_create(
    codec: PayloadCodec, command: ExecutionCreate, counts: Callable[[], Awaitable[PartitionCounts]]
) -> ExecutionCreate:
    """Return a create as the store gets it: under the same idempotency key, the same input has the same bytes.

    Large values belong to the run, which gets its id here. Under an idempotency key they lie in the key's folder,
    which is kept for the run: only the store knows whether the run is the key's first.
    Raises: as `PayloadCodec.encode`.
    """
    key, run, owner = command.idempotency_key, command.execution_id, command.execution_id
    if codec.needs_run(command.input):
        run = owner = run or mint_execution_id(
            await counts(), namespace=command.namespace, idempotency_key=key
        )
        if key and codec.large is not None:
            of_key = uuid5(_OF_KEYS, f"{command.namespace} {key}")
            owner = mint_execution_id(await counts(), value=of_key)
    salt = f"{command.namespace} {key}" if key else run or mint_uuid()
    encoded = await codec.encode(command.input, Field("input", command.kind, salt=salt), owner, is_new=True)
    if codec.large is not None and run and owner and owner != run:
        # After the upload: sweeps remove an old mark without a run, and an upload may take hours.
        await codec.large.keep_also_for(run, owner)
    return replace(command, input=encoded, execution_id=run)


def with_texts(value: Any, keys: Keys) -> Any:
    """Return a reply, or a part of one, with encrypted messages as they were; itself when there are none."""
    match value:
        case str():
            return sealing.unseal_text(value, keys) if sealing.BEGINS in value else value
        case msgspec.Raw():
            data = bytes(value)
            return msgspec.Raw(sealing.unseal_texts(data, keys)) if sealing.BEGINS.encode() in data else value
        case Payload():
            has_texts = sealing.BEGINS.encode() in value.data
            return replace(value, data=sealing.unseal_texts(value.data, keys)) if has_texts else value
        case tuple():
            parts = cast("tuple[Any, ...]", value)
            opened = tuple([with_texts(each, keys) for each in parts])
            return opened if any(new is not old for new, old in zip(opened, parts, strict=True)) else parts
        case msgspec.Struct():
            fields = [(name, getattr(value, name)) for name in value.__struct_fields__]
            changed = {name: new for name, old in fields if (new := with_texts(old, keys)) is not old}
            return replace(value, **changed) if changed else value
        case _:
            return value


def _input_of(member: FlowMember, owner: ExecutionId) -> Field:
    return Field("input", member.kind, salt=f"{owner} {member.name}")
