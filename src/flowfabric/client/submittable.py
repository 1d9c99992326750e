"""Tasks as submitters see them: a name, an encoder of arguments and a decoder of results."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar

import msgspec

from flowfabric.client.set_order import encode_in_order
from flowfabric.client.values import TypedDecoder
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.policies import KindDefaults
from flowfabric.payloads.files import has_files, with_files
from flowfabric.payloads.reading import check_plain

if TYPE_CHECKING:
    from typing_extensions import TypeVar as TypeVarWithDefault

    ResultT = TypeVarWithDefault("ResultT", default=Any)
    """A task's result type; `Any` for a task known by name only."""
else:
    ResultT = TypeVar("ResultT")

ResultT_co = TypeVar("ResultT_co", covariant=True)


class Submittable(Protocol[ResultT_co]):
    """A task as the client sees it; the worker SDK's tasks are some."""

    @property
    def name(self) -> str:
        """The name of the task that is submitted."""
        ...

    @property
    def defaults(self) -> KindDefaults | None:
        """Queue, priority and policy that its runs have unless submit says otherwise; None: what workers say."""
        ...

    def encode_arguments(self, arguments: Mapping[str, Any], /) -> Payload:
        """Turn keyword arguments into the run's input, or raise for arguments the task does not take."""
        ...

    def decode_result(self, result: Payload, /) -> ResultT_co:
        """Turn the run's result into what the task returned."""
        ...


class HandlerContext(Protocol):
    """The context that a worker passes to a task as its first argument; it is never submitted."""

    @property
    def fencing_token(self) -> int:
        """A number that grows whenever the run changes hands."""
        ...


Given = TypeVar("Given", bound=HandlerContext)
Arguments = ParamSpec("Arguments")


class TypedTask(Submittable[ResultT_co], Protocol[Arguments, ResultT_co]):
    """A task whose arguments type checkers know: those of the function that it is called as."""

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Any:
        """Call the plain function."""
        ...


def argument_names(task: object) -> Sequence[str]:
    """Return the names of a task's arguments, if it has a signature that knows them."""
    return getattr(getattr(task, "signature", None), "names", ())


def name_arguments(task: Submittable[Any], positional: Sequence[object]) -> Mapping[str, Any]:
    """Give the arguments of a task their names.

    Raises: `Misuse` when only the submitter knows them.
    """
    if not positional:
        return {}
    # A check against a runtime protocol would cost more than encoding the arguments.
    name: Callable[[Sequence[object]], Mapping[str, Any]] | None = getattr(task, "name_arguments", None)
    if name is None:
        raise Misuse(f"the order of {task.name}'s arguments is not known here: give them by name")
    return name(positional)


class NamedTask:
    """A task known by name only: arguments go as one JSON object, results come back as plain JSON values or bytes."""

    def __init__(self, name: str) -> None:
        self.name: str = name
        self.defaults: KindDefaults | None = None

    def encode_arguments(self, arguments: Mapping[str, Any], /) -> Payload:
        """Encode the arguments as one JSON object.

        Raises: `Misuse` for values that JSON cannot express.
        """
        try:
            return Payload(encode_in_order(dict(arguments)), JSON_CONTENT_TYPE)
        except ValueError as error:
            raise Misuse(f"the arguments of {self.name} cannot be written as JSON: {error}") from error

    def decode_result(self, result: Payload, /) -> Any:
        """Decode a JSON result; of any other content type it is the bytes."""
        return decode_payload(result, None)


def decode_payload(payload: Payload, kind: Any) -> Any:
    """Decode a payload: JSON as `kind` (plain values when None), anything else as its bytes.

    Raises: `Misuse` when the payload is not a `kind`.
    """
    check_plain(payload)
    if payload.content_type.partition(";")[0].strip().lower() != JSON_CONTENT_TYPE:
        if kind not in (None, bytes):
            raise Misuse(f"the payload is {payload.content_type}, which does not decode as {kind!r}")
        return payload.data
    try:
        if kind is None:
            value = msgspec.json.decode(payload.data)
            return with_files(value) if has_files(payload.data) else value
        return _decoder_of(kind).decode(payload.data)
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
        raise Misuse(f"the payload does not decode as {kind!r}: {error}") from error


@lru_cache(maxsize=256)
def _decoder_of(kind: Any) -> TypedDecoder:
    return TypedDecoder(kind, f"the payload does not decode as {kind!r}")
