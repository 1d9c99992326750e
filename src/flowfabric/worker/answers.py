"""The question of a wait, and the signals that answer it."""

from __future__ import annotations

import base64
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric.client.set_order import encode_in_order
from flowfabric.contract.conditions import AnyOf, Condition, Count, SignalFacts, Single, holds, regards
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import BINARY_CONTENT_TYPE, JSON_CONTENT_TYPE, Payload
from flowfabric.contract.people import person_key
from flowfabric.contract.signal import SignalInfo
from flowfabric.contract.states import FailureClass
from flowfabric.contract.step import StepInfo
from flowfabric.payloads.files import describe_files, has_files, with_files
from flowfabric.worker.attempt import CURRENT
from flowfabric.worker.errors import HandlerError, PermanentError, reduce_without_init
from flowfabric.worker.task_output import TaskLog


class SignalTimeout(HandlerError, TimeoutError):
    """No answer came in time. A task that lets it pass fails for good; a rerun asks again."""

    failure_class = FailureClass.PERMANENT
    category = "signal_timeout"
    __reduce__ = reduce_without_init

    def __init__(self, name: str) -> None:
        super().__init__(f"nobody answered {name!r} in time")
        self.name: str = name
        """The wait's name."""


class Signal(msgspec.Struct, frozen=True, kw_only=True):
    """A signal that a run got."""

    name: str
    """`approved` or `rejected` when a person decided."""
    value: Any
    """Its value."""
    source: str
    """The sender, if the server knows; else `token`."""
    at_ms: int
    via: str = ""
    """How the source is known: empty for a token of that name, `link`, `link by NAME`, or `claimed`."""

    @property
    def approved(self) -> bool:
        """Whether it is an approval."""
        return self.name == "approved"

    @property
    def reason(self) -> str:
        """The person's note."""
        return self.value if isinstance(self.value, str) else ""


class Signals(msgspec.Struct, frozen=True, kw_only=True):
    """All signals that answered a wait, with the fields of the deciding one."""

    signals: tuple[Signal, ...]

    @property
    def last(self) -> Signal:
        """The signal that decided."""
        return self.signals[-1]

    @property
    def name(self) -> str:
        """The name of the signal that decided."""
        return self.last.name

    @property
    def value(self) -> Any:
        """The value of the signal that decided."""
        return self.last.value

    @property
    def approved(self) -> bool:
        """Whether the decision was to approve."""
        return self.last.approved

    @property
    def reason(self) -> str:
        """The note that came with the decision."""
        return self.last.reason

    @property
    def sources(self) -> tuple[str, ...]:
        """The senders, each once."""
        return _each_once([signal.source for signal in self.signals])

    def __bool__(self) -> bool:
        """Stay true after a rejection, with a warning: released programs tell a verdict from None by its truth."""
        if self.name == "rejected" and (run := CURRENT.get()) is not None and not run.is_past:
            TaskLog(run).warning(
                "the task tests a rejection with `if`, and it is true: test `verdict.approved`, or `verdict is None`"
            )
        return True


Tell = Callable[[str, str], object]
"""Sends a person a link: `tell(person, link)`, async or plain."""


class Signers(msgspec.Struct, frozen=True):
    """How many people have to approve; one rejection decides."""

    count: int
    people: tuple[str, ...] = ()
    tell: Tell | None = None
    not_submitter: bool = False


def distinct(
    count: int, *, people: Sequence[str] = (), tell: Tell | None = None, not_submitter: bool = False
) -> Signers:
    """Ask so many different people; with `not_submitter`, none of them has caused the run.

    That is the submitter of the run, or of its caller or workflow, and the person that reran it.

    `tell(person, link)` is called once for each of `people`, as a step of its own. The link opens a page that shows
    what is to be approved and takes this person's decision, once, without an account.
    """
    if not isinstance(count, int) or count < 1:  # pyright: ignore[reportUnnecessaryIsInstance] -- not all check types
        raise Misuse(f"distinct takes how many people have to approve, 1 or more, not {count!r}")
    if isinstance(people, str) or bool(people) != (tell is not None):
        raise Misuse("distinct takes people, a list of names, and tell, which sends each of them a link")
    return Signers(count, _each_once(people), tell, not_submitter)


def _each_once(people: Sequence[str]) -> tuple[str, ...]:
    """Return the first spelling of each name."""
    found: dict[str, str] = {}
    for name in people:
        found.setdefault(person_key(name), name)
    return tuple(found.values())


class _StoredSignal(Signal, frozen=True, kw_only=True, omit_defaults=True):
    """A signal as a journal has it, which is JSON."""

    is_bytes: bool = False
    """The value was no JSON, and is kept as base64."""


_STORED: Final = msgspec.json.Decoder(tuple[_StoredSignal, ...])


def condition_of(name: str, signers: Signers | None) -> Condition:
    """Return the condition of a wait: one signal, or a decision of several people."""
    if signers is None:
        return Single(waitpoint=name)
    if not isinstance(signers, Signers):  # pyright: ignore[reportUnnecessaryIsInstance] -- as above
        raise Misuse(f"signers is given as distinct(2), not as {signers!r}")
    approved = Count(n=signers.count, distinct="sources", waitpoints=(name,), name="approved")
    return AnyOf(members=(approved, Single(waitpoint=name, name="rejected")))


def encode_about(name: str, about: object) -> Payload | None:
    """Encode the subject of a wait for people. Equal subjects give equal bytes at every start of the task."""
    if about is None:
        return None
    if isinstance(about, bytes | bytearray):
        return Payload(bytes(about), BINARY_CONTENT_TYPE)
    try:
        return Payload(describe_files(encode_in_order(about, by_value=True)), JSON_CONTENT_TYPE)
    except ValueError as error:
        raise PermanentError(
            f"what {name!r} is about cannot be shown: {error}", category="step_encode_error"
        ) from error


def signal_of(info: SignalInfo) -> Signal:
    """Return an accepted signal as tasks get it."""
    payload = info.payload
    is_json = payload.content_type == JSON_CONTENT_TYPE
    value = msgspec.json.decode(payload.data) if is_json else payload.data
    value = with_files(value) if has_files(payload.data) else value
    return Signal(name=info.name, value=value, source=info.source, at_ms=info.accepted_at_ms, via=info.via)


def storable(signals: Iterable[Signal]) -> list[Signal]:
    """Return signals in a form that is the same again when it was JSON."""
    return [
        _StoredSignal(
            name=each.name,
            value=each.value,
            source=each.source,
            at_ms=each.at_ms,
            via=each.via,
            is_bytes=True,
        )
        if isinstance(each.value, bytes)
        else each
        for each in signals
    ]


def signals_in(step: StepInfo) -> Signals:
    """Return the signals that a wait was answered with."""
    data = step.payload.data
    return Signals(signals=tuple(_decode_signal(each, data) for each in _STORED.decode(data)))


def _decode_signal(stored: _StoredSignal, data: bytes) -> Signal:
    value = base64.b64decode(stored.value) if stored.is_bytes else stored.value
    value = with_files(value) if has_files(data) else value
    return Signal(name=stored.name, value=value, source=stored.source, at_ms=stored.at_ms, via=stored.via)


def deciding_at_ms(signals: Sequence[SignalInfo], condition: Condition) -> int:
    """Return when signals made a condition true."""
    seen = seen_by(signals)  # more signals never make a condition false again
    first = bisect_left(range(len(seen)), True, key=lambda at: holds(condition, seen[: at + 1]))
    return signals[first].accepted_at_ms


def deciding_signals(signals: Sequence[SignalInfo], condition: Condition) -> list[Signal]:
    """Return the signals that make a condition true, up to the one that decided."""
    found: list[Signal] = []
    seen: list[SignalFacts] = []
    for each, known in zip(signals, seen_by(signals), strict=True):
        if regards(condition, known):
            found.append(signal_of(each))
            seen.append(known)
            if holds(condition, seen):
                break
    return found


def seen_by(signals: Sequence[SignalInfo]) -> list[SignalFacts]:
    """Return signals as conditions see them."""
    return [SignalFacts(each.signal_id, each.waitpoint, each.name, each.source) for each in signals]
