"""Decoders of results that are made of the results of other tasks. Each part gets the type of its own task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic

import msgspec

from flowfabric.client.merged_results import WithWinners
from flowfabric.client.submittable import ResultT_co, Submittable
from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.outcomes import MemberFailure, Outcome
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.policies import KindDefaults
from flowfabric.worker.errors import ResultError

Winners = Mapping[str, Sequence[int]]


class Several(Generic[ResultT_co]):
    """Decodes the results of one task for many inputs."""

    def __init__(self, task: Submittable[ResultT_co]) -> None:
        self._task: Submittable[ResultT_co] = task

    @property
    def name(self) -> str:
        """The task's."""
        return self._task.name

    @property
    def defaults(self) -> KindDefaults | None:
        """The task's."""
        return self._task.defaults

    @property
    def result_type(self) -> object:
        """Equal for decoders that do the same."""
        return Several, _result_type(self._task)

    def encode_arguments(self, arguments: Mapping[str, Any], /) -> Payload:
        """Encode the arguments of one."""
        return self._task.encode_arguments(arguments)

    def decode_result(self, result: Payload, /) -> list[ResultT_co]:
        """Decode each result."""
        found = msgspec.json.decode(result.data, type=list[msgspec.Raw])
        return [self.decode_one(Payload(bytes(each), JSON_CONTENT_TYPE)) for each in found]

    def decode_one(self, result: Payload, /) -> ResultT_co:
        """Decode the result for one input."""
        return self._task.decode_result(result)


class _RawOutcome(msgspec.Struct, frozen=True):
    value: msgspec.Raw = msgspec.Raw(b"null")
    failed: MemberFailure | None = None


class JoinDecoder(Several[Any]):
    """Decodes the result of a race, of a quorum, or of a list of outcomes."""

    def __init__(self, join: FlowMember, tasks: Sequence[Submittable[Any]]) -> None:
        """`tasks` decode the results of the members that the join waits for."""
        super().__init__(tasks[0])
        self._join: FlowMember = join
        self._tasks: Sequence[Submittable[Any]] = tasks
        self.mixed_joins: list[str] = [
            name for each in tasks if isinstance(each, JoinDecoder) for name in each.mixed_joins
        ]
        """Races and quorums of members with different result types: `with_winners` reads their winners."""
        if join.need and any(_result_type(each) != _result_type(tasks[0]) for each in tasks):
            self.mixed_joins.append(join.name)

    @property
    def result_type(self) -> object:
        """Equal for decoders that do the same."""
        return self if self.mixed_joins else (self._join.need, *map(_result_type, self._tasks))

    def decode_result(self, result: Payload, /) -> Any:
        """Decode a result, with its winners or without."""
        if result.content_type != JSON_CONTENT_TYPE:  # of a single winner, if it was encrypted or large
            return result.data
        found = WithWinners({}, msgspec.Raw(result.data))
        if self.mixed_joins:
            with suppress(msgspec.ValidationError):
                found = msgspec.json.decode(result.data, type=WithWinners)
        return self._decode(found.result, found.winners)

    def _decode(self, data: msgspec.Raw, winners: Winners) -> Any:
        if self._join.takes_failures:
            return [
                Outcome[Any](failed=each.failed)
                if each.failed is not None
                else Outcome(value=self._decode_part(place, each.value, winners))
                for place, each in enumerate(msgspec.json.decode(data, type=list[_RawOutcome]))
            ]
        parts = [data] if self._join.need == 1 else msgspec.json.decode(data, type=list[msgspec.Raw])
        places = winners.get(self._join.name) or [None] * len(parts)
        values = [self._decode_part(*each, winners) for each in zip(places, parts, strict=True)]
        return values[0] if self._join.need == 1 else values

    def _decode_part(self, place: int | None, data: msgspec.Raw, winners: Winners) -> Any:
        """Decode the result of the member at a position. Without one it gets the first type that fits."""
        if place is None or place >= len(self._tasks):  # stored without winners, or by other code
            for each in range(len(self._tasks) if self._join.name in self.mixed_joins else 0):
                with suppress(ResultError):
                    return self._decode_part(each, data, winners)
            place = 0
        task = self._tasks[place]
        if isinstance(task, JoinDecoder):
            return task._decode(data, winners)
        return task.decode_result(Payload(bytes(data), JSON_CONTENT_TYPE))


def _result_type(task: object) -> object:
    """Return a value that is equal for decoders that do the same."""
    if isinstance(task, Several):
        return task.result_type
    return getattr(getattr(task, "signature", None), "result_type", Any)
