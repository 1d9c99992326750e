"""The codec: how payloads become what a store gets, and come back.

It has two layers. The inner one takes out large values and files, and the outer one encrypts the rest; each is an
`Envelope` where it changes something. What must stay true: any value comes back as it was.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, TypeVar

from msgspec import UNSET, Raw
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse, PayloadTooLarge
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.step import NOTE
from flowfabric.payloads import files, sealing
from flowfabric.payloads.envelope import (
    NAME,
    UNREAD,
    Envelope,
    Path,
    Reference,
    as_json,
    find,
    is_object,
    join,
    members_of,
    path_of,
    pointer_of,
    put,
    read_envelope,
    skeleton,
    value_at,
    write_envelope,
)
from flowfabric.payloads.keys import Key, Keys
from flowfabric.payloads.large import LargeValues
from flowfabric.payloads.reading import KeyMissing
from flowfabric.payloads.sealing import Field
from flowfabric.payloads.settings import FROM_BYTES_DEFAULT, KEYS, PLACE
from flowfabric.rules.models import describe_use

MEMBER_BYTES_MIN: Final = 4 * 1024
"""Smaller members stay: a reference has a size as well."""
COPIES_MAX: Final = 64
AT_ONCE: Final = 8
_BYTES_MAX: Final = {"signal": limits.SIGNAL_BYTES_MAX, "frame": limits.FRAME_BYTES_MAX}
_RESULT: Final = Field("result")

T = TypeVar("T")


class PayloadCodec:
    """Encodes and decodes payloads as the environment says."""

    def __init__(
        self,
        *,
        large: LargeValues | None = None,
        from_bytes: int = FROM_BYTES_DEFAULT,
        keys: Keys | None = None,
        readable: Iterable[str] = (),
    ) -> None:
        self.large: Final = large
        self.keys: Final = keys
        self._from_bytes: Final = from_bytes
        self._readable: Final = tuple(readable)

    # Encoding -----------------------------------------------------------------------------------------------------

    def needs_run(self, payload: Payload) -> bool:
        """Whether a part of a payload may be kept outside of the store, where it belongs to a run."""
        return self.large is not None and (
            len(payload.data) > self._from_bytes or files.NAME.encode() in payload.data
        )

    def may_go_outside(self, payload: Payload) -> bool:
        """Whether `encode` may keep a part of an input outside of the store when it gets a run."""
        is_half_of_limit = len(payload.data) > limits.PAYLOAD_BYTES_MAX // 2
        return self.needs_run(payload) or (self.large is not None and is_half_of_limit)

    async def encode(
        self,
        payload: Payload,
        field: Field,
        run: ExecutionId | None = None,
        into: Sequence[str] = (),
        *,
        is_new: bool = False,
    ) -> Payload:
        """Return a payload as the store gets it.

        run: large values and files are kept for it; without one they stay in the store, or are refused.
        into: JSON pointers to where servers put results of other runs.
        is_new: the run is being created. It gets the first key, and not that of a removed run with its id.
        Raises: `PayloadTooLarge`; `Misuse` for a file that cannot be sent; `Unavailable`.
        """
        if payload.content_type == NOTE:
            return payload  # the worker's own
        key = self.keys and self.keys.of(None if is_new else run)
        inner, rest = await self._without_large(payload, field, run, key, into)
        if key is None:
            return inner
        sealed = sealing.seal(inner, field, key)
        found = write_envelope(Envelope(sealed=sealed), self._readable_in(payload, rest, field, into))
        bytes_max = _BYTES_MAX.get(field.kind, limits.PAYLOAD_BYTES_MAX)
        if len(found.data) > bytes_max:
            raise PayloadTooLarge(
                f"a value has {len(found.data)} bytes once it is encrypted, more than {bytes_max}: set {PLACE}, or "
                "store it elsewhere and pass on where",
                limit_bytes=bytes_max,
            )
        return found

    def reseal(self, payload: Payload, field: Field, run: ExecutionId) -> Payload:
        """Return an encrypted payload as `encode` makes it for another field of the same kind."""
        found = read_envelope(payload)
        assert found is not None and self.keys is not None
        sealed = sealing.seal(self._unseal(payload, Field(field.kind)), field, self.keys.of(run))
        return write_envelope(Envelope(sealed=sealed), found[1])

    async def _without_large(
        self, payload: Payload, field: Field, run: ExecutionId | None, key: Key | None, into: Sequence[str]
    ) -> tuple[Payload, bytes]:
        """Return the inner layer of a payload, and the rest of its JSON."""
        data, is_json = payload.data, payload.content_type == JSON_CONTENT_TYPE
        large: dict[str, Reference] = {}
        if is_json:
            given = files.handles_in(data)
            for path, handle in given.items():
                if self.large is None or run is None:
                    raise Misuse("a file belongs to a run: it cannot be sent where there is none yet")
                large[pointer_of(path)] = await self.large.keep_file(handle, run, key)
            data = put(data, dict.fromkeys(given, b"null"))
        from_bytes = min(self._from_bytes, _BYTES_MAX.get(field.kind, limits.PAYLOAD_BYTES_MAX) // 2)
        if self.large is not None and run is not None and len(data) > from_bytes:
            _check_size(len(data))
            if is_json and is_object(data):
                stays = {path_of(each)[0] for each in into}
                data = await self._without_members(self.large, data, run, key, from_bytes // 2, stays, large)
            if len(data) > from_bytes and not into:
                large[""] = await self.large.keep(data, payload.content_type, run, key)
                is_input = field.kind == "input" and is_json and is_object(data)
                small = self._smallest(data, min(from_bytes // 2, MEMBER_BYTES_MIN)) if is_input else {}
                use = describe_use(payload) if field.kind == "step" else {}
                return write_envelope(Envelope(large=large), small or use), join(small)
        has_names = is_json and NAME[1:].encode() in data  # the dollar may be escaped
        has_name = has_names and is_object(data) and NAME in members_of(data)
        # Inside of a workflow's result or input, the result's own members must not look like envelopes.
        has_inner = has_names and field.kind == "result" and any(find(data, NAME))
        if not (large or has_name or has_inner or (into and (has_names or self.keys is not None))):
            return payload, data
        if has_name or not is_object(data):
            if into:
                raise Misuse(f"results go into an object without a member {NAME!r}")
            return write_envelope(Envelope(value=Raw(data), large=large), {}), data
        return write_envelope(Envelope(large=large, into=tuple(into)), members_of(data)), data

    def _smallest(self, data: bytes, room: int) -> dict[str, Raw]:
        """Return the arguments that limits and people see of an input that is outside of the store as a whole."""
        found: dict[str, Raw] = {}
        for name, value in sorted(members_of(data).items(), key=lambda each: len(memoryview(each[1]))):
            room -= len(memoryview(value))
            if name != NAME and (name in self._readable or (room >= 0 and len(found) < COPIES_MAX)):
                found[name] = value
        return found

    async def _without_members(
        self,
        values: LargeValues,
        data: bytes,
        run: ExecutionId,
        key: Key | None,
        most: int,
        stays: set[str],
        large: dict[str, Reference],
    ) -> bytes:
        """Take out the largest members, so that people and servers see the others."""
        members = await asyncio.to_thread(members_of, data)
        sizes = {name: len(memoryview(value)) for name, value in members.items()}
        total, taken = sum(sizes.values()), dict[Path, bytes]()
        for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if total <= most or sizes[name] < MEMBER_BYTES_MIN:
                break
            if name not in stays:
                large[pointer_of((name,))] = await values.keep(members[name], JSON_CONTENT_TYPE, run, key)
                taken[name,] = b"null"
                total -= sizes[name]
        return put(data, taken)

    def _readable_in(
        self, payload: Payload, rest: bytes, field: Field, into: Sequence[str]
    ) -> Mapping[str, bytes | Raw]:
        """Return the readable members beside an encrypted value: for limits, token counts and results of others."""
        if payload.content_type != JSON_CONTENT_TYPE or not is_object(rest):
            return {}
        found: dict[str, bytes | Raw] = {}
        if self._readable:
            members = members_of(rest)
            found = {name: members[name] for name in self._readable if name in members and name != NAME}
        if field.kind == "step":
            found |= describe_use(payload)
        return {**found, **(members_of(skeleton(rest, map(path_of, into))) if into else {})}

    # Decoding -----------------------------------------------------------------------------------------------------

    def _unseal(self, payload: Payload, *wanted: Field, runs: Container[str] | None = None) -> Payload:
        """Return the inner layer of a payload."""
        found = read_envelope(payload)
        if found is None or not found[0].sealed:
            return payload
        if self.keys is None:
            raise KeyMissing(f"a value is encrypted, and this program has no keys: set {KEYS}")
        return sealing.unseal(found[0].sealed, self.keys, *wanted, runs=runs)

    def decode_small(self, payload: Payload, field: Field) -> Payload:
        """Return a payload as it was; one that is kept outside of the store, in part or as a whole, as `UNREAD`.

        Raises: `KeyMissing`; `Corrupt` when it was changed, or is something else than this field.
        """
        inner = self._unseal(payload, field)
        found = read_envelope(inner)
        if found is None:
            return inner
        return Payload(inner.data, UNREAD) if found[0].large else _without_envelope(*found)

    async def read(self, payload: Payload) -> Payload:
        """Return the value of an `UNREAD` payload; any other as it is. Raises: `Corrupt`, `Unavailable`."""
        return await self._with_large(Payload(payload.data)) if payload.content_type == UNREAD else payload

    async def _with_large(self, inner: Payload) -> Payload:
        """Return the value whose inner layer this is."""
        found = read_envelope(inner)
        if found is None:
            return inner
        envelope, members = found
        if not envelope.large:
            return _without_envelope(envelope, members)
        if self.large is None:
            raise KeyMissing(
                f"a value is kept outside of the store, and this program does not know where: set {PLACE}"
            )
        payload = _without_envelope(envelope, members)
        values, given = dict[Path, Reference](), dict[Path, bytes]()
        for pointer, reference in envelope.large.items():
            if reference.is_file:
                given[path_of(pointer)] = files.json_of(reference)
            elif pointer:
                values[path_of(pointer)] = reference
            else:
                payload = await self.large.get(reference)
        if not values and not given:
            return payload
        found_values = await together(self.large.get(each) for each in values.values())
        data = put(payload.data, dict(zip(values, map(as_json, found_values), strict=True)))
        return Payload(put(data, given))

    async def decode(self, payload: Payload, field: Field) -> Payload:
        """Return a payload of a store as it was. Raises: `KeyMissing`, `Corrupt`, `Unavailable`."""
        return await self._with_large(self._unseal(payload, field))

    async def decode_input(self, payload: Payload, task: str) -> Payload:
        """Return the input of a run of this task as it was. Raises: as `decode`."""
        return await self.decode(payload, Field("input", task))

    async def decode_merged(
        self, payload: Payload, field: Field, runs: Container[str] | None = None
    ) -> Payload:
        """Return a payload into which servers have put results of these runs; None: of any.

        Whoever submits a run can put an encrypted result of another one into its input.
        Raises: as `decode`; `Corrupt` for a result of any other run.
        """
        inner = self._unseal(payload, field, _RESULT, runs=runs)
        found = read_envelope(inner)
        if found is None:
            return await self._with_results(payload, runs) if inner is payload else inner
        value = await self._with_large(inner)
        results: dict[Path, bytes] = {}
        for path in map(path_of, found[0].into):
            result = value_at(payload.data, path)
            if result not in (None, b"null"):  # else the server has put nothing there
                results[path] = (await self._with_results(Payload(result), runs)).data
        return replace(value, data=put(value.data, results)) if results else value

    async def _with_results(self, payload: Payload, runs: Container[str] | None) -> Payload:
        """Decode the results that are parts of a value."""
        if payload.content_type != JSON_CONTENT_TYPE:
            return payload
        found = dict(find(payload.data, NAME))
        inner = [self._unseal(Payload(part), _RESULT, runs=runs) for part in found.values()]
        results = await together(map(self._with_large, inner))
        data = put(payload.data, dict(zip(found, map(as_json, results), strict=True)))
        return Payload(data if self.keys is None else sealing.unseal_texts(data, self.keys, runs))

    # Messages, and comparisons ------------------------------------------------------------------------------------

    def seal_text(self, text: str, run: ExecutionId, bytes_max: int) -> str:
        """Encrypt a message, if there are keys."""
        return text if self.keys is None else sealing.seal_text(text, run, self.keys.of(run), bytes_max)

    def seal_patch(self, payload: Payload, run: ExecutionId) -> Payload:
        """Encrypt the values of a merge patch, if there are keys."""
        return (
            payload
            if self.keys is None
            else Payload(sealing.seal_patch(payload.data, run, self.keys.of(run)))
        )

    def note_key(self, run: ExecutionId, payload: Payload) -> None:
        """Have a run keep the key that this value of it was encrypted with, or else the present one."""
        if self.keys is None:
            return
        found = read_envelope(payload)
        sealed = found[0].sealed if found is not None else ""
        self.keys.note(run, sealed.partition(":")[0] or self.keys.of(run).name)

    def comparison_form(self, payload: Payload, field: Field) -> Payload:
        """Return a form that is equal for equal values, whatever run has them."""
        inner = self._unseal(payload, field)
        found = read_envelope(inner)
        if found is None:
            return inner
        envelope, members = found
        large = {
            pointer: replace(each, run=ExecutionId(""), name="", key="")
            for pointer, each in envelope.large.items()
        }
        return write_envelope(replace(envelope, large=large), {} if "" in large else members)


def _without_envelope(envelope: Envelope, members: Mapping[str, Raw]) -> Payload:
    """Return a value as far as it is in the store."""
    return Payload(join(members) if envelope.value is UNSET else bytes(envelope.value))


async def together(works: Iterable[Awaitable[T]]) -> list[T]:
    """Do several things, a few at a time, and return their results in order."""
    found: list[T] = []
    waiting = iter(works)
    while some := list(islice(waiting, AT_ONCE)):
        if len(some) == 1:
            return [*found, await some[0]]
        for each in await asyncio.gather(*some, return_exceptions=True):
            if isinstance(each, BaseException):
                raise each
            found.append(each)
    return found


def _check_size(size: int) -> None:
    if size > limits.LARGE_BYTES_MAX:
        raise PayloadTooLarge(
            f"a value has at most {limits.LARGE_BYTES_MAX} bytes, not {size}: pass it on as a File",
            limit_bytes=limits.LARGE_BYTES_MAX,
        )
