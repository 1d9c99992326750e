"""How a step is undone, as a run keeps it: a function by its name, and its arguments as JSON.

So it is undone whatever has become of the task's code. A function without a name, or with large or non-JSON arguments,
is found only by starting the task once more.
"""

from __future__ import annotations

import importlib
import inspect
import sys
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final

import msgspec

from flowfabric.client.values import TypedDecoder, encode_json
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.payloads.files import describe_files
from flowfabric.worker.returned import name_of
from flowfabric.worker.round_trip import MinorLoss, find_losses

COUNT_MAX: Final = 256
"""So many functions of a run are kept: they take room that its steps have, too. The task knows the others."""
ARGUMENTS_BYTES_MAX: Final = 8 * 1024
"""The same for larger arguments."""
_NOTHING: Final[Mapping[str, Any]] = MappingProxyType({})
_UNKNOWN: Final = msgspec.Raw(b"null")
_RAW_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


class Undo(msgspec.Struct, frozen=True):
    """How a step is undone."""

    name: str
    """The step's."""
    function: Callable[..., object]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = _NOTHING
    registered: dict[str, Any] | None = None
    """The arguments as plain JSON values at the registration, if it was read or replayed and they have such."""
    formerly: Sequence[str] = ()
    """The step's former names. They are not stored."""


class UndoEntry(msgspec.Struct, frozen=True, array_like=True):
    """The same as it is kept."""

    name: str
    function: str
    """As `module:name`, or its name for people."""
    arguments: msgspec.Raw = _UNKNOWN
    """By their names; null when only the task's code can say them."""


_KEPT: Final = msgspec.json.Decoder(UndoEntry)


def keep(undo: Undo) -> Payload:
    """Encode a registration for the journal."""
    module, name = getattr(undo.function, "__module__", None), getattr(undo.function, "__qualname__", "")
    arguments = (
        _encode_arguments(undo) if _attribute(_home_of(undo.function), name) is undo.function else _UNKNOWN
    )
    where = f"{module}:{name}" if arguments is not _UNKNOWN else name_of(undo.function)
    return Payload(msgspec.json.encode(UndoEntry(undo.name, where, arguments)), JSON_CONTENT_TYPE)


def is_complete(payload: Payload) -> bool:
    """Say whether an encoded registration alone is enough to undo its step."""
    return bytes(read(payload).arguments) != bytes(_UNKNOWN)


def read(payload: Payload) -> UndoEntry:
    """Decode a stored registration."""
    return _KEPT.decode(payload.data)


def find(kept: UndoEntry, task: Callable[..., object]) -> Undo | None:
    """Return how a step is undone, if that can be told without the task's code."""
    module, _, name = kept.function.partition(":")
    function = _function(module, name, _home_of(task))
    if function is None or bytes(kept.arguments) == bytes(_UNKNOWN):
        return None
    try:
        bound = _decode_arguments(function, kept.arguments)
    except (TypeError, ValueError, LookupError, Misuse, NameError):  # it takes others by now
        return None
    return Undo(kept.name, function, bound.args, bound.kwargs, _plain(kept))


def plain_arguments(undo: Undo) -> dict[str, Any] | None:
    """Return the arguments as they would be stored now."""
    return _plain(read(keep(undo)))


def _plain(kept: UndoEntry) -> dict[str, Any] | None:
    arguments: dict[str, Any] | None = msgspec.json.decode(describe_files(bytes(kept.arguments)))
    return arguments and {name: _without_nulls(value) for name, value in arguments.items()}


def _without_nulls(plain: Any) -> Any:
    """Leave out members that are null: earlier versions have stored the unset fields of models so."""
    if isinstance(plain, dict):
        members = typing.cast("dict[str, Any]", plain).items()
        return {name: _without_nulls(part) for name, part in members if part is not None}
    return [*map(_without_nulls, typing.cast("list[Any]", plain))] if isinstance(plain, list) else plain


def is_same(one: Payload, other: Payload) -> bool:
    """Compare encoded registrations. A file counts by its content: a stored one is the run's own copy."""
    first, second = (_without_nulls(msgspec.json.decode(describe_files(each.data))) for each in (one, other))
    return msgspec.json.encode(first) == msgspec.json.encode(second)


def can_replace(stored: Undo, replayed: Undo) -> bool:
    """Say whether a stored registration has the values of a replayed one, and their types: `Any` restores none."""
    try:
        then, now = (
            repr(inspect.signature(each.function).bind(*each.args, **each.kwargs))
            for each in (stored, replayed)
        )
    except Exception:  # `repr` is the user's own code
        return False
    return then == now and is_same(keep(stored), keep(replayed))


def has_drifted(stored: Undo, replayed: Undo) -> bool:
    """Say whether a replay has registered the same call with other values, such as a new random key."""
    then, now = stored.registered or {}, replayed.registered or {}
    return stored.function is replayed.function and then.keys() == now.keys() and then != now


def _function(module: str, name: str, home: Mapping[str, Any]) -> Callable[..., object] | None:
    """Find a function of the task's own package, or one that its module has imported by name.

    The entry comes from other workers: it must not make this one call just anything.
    """
    own = str(home.get("__name__", ""))
    package = module.partition(".")[0]
    if module in (own, "__main__"):
        found = _attribute(home, name)
        return found if getattr(found, "__module__", None) in (own, "__main__") else None
    if package == own.partition(".")[0]:
        with suppress(ImportError):
            importlib.import_module(module)
    found = _attribute(vars(sys.modules[module]), name) if module in sys.modules else None
    if found is None or found.__module__ != module or package in sys.stdlib_module_names:
        return None
    is_own = package == own.partition(".")[0]
    return found if is_own or any(each is found for each in home.values()) else None


def _home_of(function: Callable[..., object]) -> Mapping[str, Any]:
    """Return the names of the module that has a function; a program may have loaded it without a name."""
    found = getattr(inspect.unwrap(function), "__globals__", None)
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    return found if found is not None else vars(module) if module is not None else _NOTHING


def _attribute(scope: Mapping[str, Any], name: str) -> Callable[..., object] | None:
    first, *rest = name.split(".")
    found = scope.get(first)
    for each in rest:
        found = getattr(found, each, None) if isinstance(found, type) else None
    return found if callable(found) else None


# Arguments ------------------------------------------------------------------------------------------------------------


def _encode_arguments(undo: Undo) -> msgspec.Raw:
    """Return arguments as JSON, if they would come back as they are."""
    try:
        bound = inspect.signature(undo.function).bind(*undo.args, **undo.kwargs).arguments
        decoders, hints = _decoders(undo.function, bound), _hints(undo.function)
        parts = {
            name: decoders[name].keep_unset(each, encode_json(each, whole=True))
            for name, each in bound.items()
        }
        data = msgspec.Raw(msgspec.json.encode({name: msgspec.Raw(part) for name, part in parts.items()}))
        found = {name: decoders[name].decode(part) for name, part in parts.items()}
        for name, value in bound.items():
            losses = find_losses(value, found[name], hints.get(name), name)
            is_known = name in hints and all(isinstance(loss, MinorLoss) for loss in losses)
            if not is_known and value != found[name]:
                return _UNKNOWN
    except Exception:  # comparing is the user's own code
        return _UNKNOWN
    return data if len(bytes(data)) <= ARGUMENTS_BYTES_MAX else _UNKNOWN


def _decode_arguments(function: Callable[..., object], data: msgspec.Raw) -> inspect.BoundArguments:
    parts = _RAW_OBJECT.decode(data)
    found = {name: decoder.decode(parts[name]) for name, decoder in _decoders(function, parts).items()}
    signature = inspect.signature(function)
    return inspect.BoundArguments(signature, found)  # pyright: ignore[reportArgumentType] -- any mapping does


def _decoders(function: Callable[..., object], names: Iterable[str]) -> dict[str, TypedDecoder]:
    parameters, hints = inspect.signature(function).parameters, _hints(function)
    found: dict[str, TypedDecoder] = {}
    for name in names:
        kind, hint = parameters[name].kind, hints.get(name, Any)
        if kind is inspect.Parameter.VAR_POSITIONAL:
            hint = tuple[hint, ...]
        elif kind is inspect.Parameter.VAR_KEYWORD:
            hint = dict[str, hint]
        found[name] = TypedDecoder(hint, f"argument {name} of {name_of(function)}")
    return found


def _hints(function: Callable[..., object]) -> Mapping[str, Any]:
    return typing.get_type_hints(function, include_extras=True) if inspect.isroutine(function) else _NOTHING
