"""Values in the types that handlers expect: results of steps by the function's annotation, signals by `type`."""

from __future__ import annotations

import ast
import asyncio
import importlib
import inspect
import sys
import typing
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import suppress
from functools import partial, reduce
from types import FunctionType, UnionType
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from flowfabric.client.values import TypedDecoder, encode_json
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.telemetry import log
from flowfabric.worker.errors import PermanentError, RetryableError
from flowfabric.worker.round_trip import find_change

_LOG: Final = log.get_logger("flowfabric.worker")
_ANY: Final = TypedDecoder(Any, "what a step returns")
_DECODERS: Final[WeakKeyDictionary[Any, TypedDecoder]] = WeakKeyDictionary()
"""By the functions of steps, which may hold on to much and are not kept alive."""


def name_of(function: object) -> str:
    """Return what messages call a function."""
    return getattr(function, "__name__", None) or repr(function)


def decode_step(name: str, function: Callable[..., Any], payload: Payload) -> Any:
    """Return a step's value as it is kept, so that its first run returns what later ones will."""
    if payload.content_type != JSON_CONTENT_TYPE:
        return payload.data
    try:
        return _decoder_of(function).decode_result(payload.data)
    except ValueError as error:
        raise RetryableError(
            f"{name_of(function)} is annotated to return something else than it returned in step {name!r}: {error}. "
            "Correct the annotation, or give the step a new name if the function has changed since",
            category="step_decode_error",
        ) from error


def keep_unset(function: Callable[..., Any], value: object, payload: Payload) -> Payload:
    """Do `TypedDecoder.keep_unset` for a step's result."""
    if b"null" in payload.data:  # most results need no decoder here
        with suppress(Exception):  # the result is stored in any case; `decode_step` reports its errors
            return Payload(_decoder_of(function).keep_unset(value, payload.data), JSON_CONTENT_TYPE)
    return payload


def find_step_change(function: Callable[..., Any], value: object, decoded: object) -> str | None:
    """Say how the value that a handler gets differs from the one that the step's function has returned."""
    is_same = value is decoded or isinstance(value, (bytes, bytearray))
    return None if is_same else find_change(value, decoded, _decoder_of(function).annotation)


def signal_decoder(name: str, kind: object, about: object, signers: object) -> TypedDecoder:
    """Return the decoder of a wait's `type`, before the wait begins.

    Raises: `Misuse` for a type that JSON cannot have, or where a person decides: a value does not say "approved".
    """
    if about is not None or signers is not None:
        raise Misuse(
            "a wait with `about` or `signers` is approved or rejected: it returns that, and takes no `type`"
        )
    return TypedDecoder(kind, f"the type of {name!r}")


def decode_signal(name: str, value: object, decoder: TypedDecoder) -> Any:
    """Return a signal's value as a type. Raises `PermanentError` naming the field that is wrong."""
    kind = decoder.annotation
    if kind is bytes and isinstance(value, bytes):
        return value
    try:
        return decoder.decode(encode_json(value))
    except ValueError as error:
        raise PermanentError(
            f"what came for {name!r} is no {name_of(kind)}: {error}", category="signal_decode_error"
        ) from error


def _decoder_of(function: Callable[..., Any]) -> TypedDecoder:
    if type(function) is FunctionType and (found := _DECODERS.get(function)) is not None:
        return found
    while isinstance(function, partial) or hasattr(
        function, "__wrapped__"
    ):  # a task, or what has a decorator
        function = function.func if isinstance(function, partial) else inspect.unwrap(function)
    if not inspect.isroutine(function) and not isinstance(function, type):  # an object that can be called
        function = type(function).__call__
    owner, function = getattr(function, "__self__", None), getattr(function, "__func__", function)
    if owner is not None and str(_annotations(function).get("return")) in ("Self", "typing.Self"):
        function = owner if isinstance(owner, type) else type(owner)
    if not isinstance(function, type) and "return" not in _annotations(function):
        return _ANY
    found = _DECODERS.get(function)
    if found is None:
        found = _DECODERS[function] = _made_for(function)
    return found


def _made_for(function: Any) -> TypedDecoder:
    if isinstance(function, type):
        try:
            return TypedDecoder(function, function.__name__)
        except Misuse:
            return _ANY
    try:
        returned = _return_type(function)
    except (NameError, TypeError, AttributeError) as error:
        _LOG.warning("return_type_unknown", function=name_of(function), error=str(error))
        return _ANY
    return TypedDecoder(_type_after_await(returned), f"what {name_of(function)} returns")


def _type_after_await(annotation: Any) -> Any:
    """Return the type of a result after `await`: a plain function may return an awaitable, or either.

    Clients of language models return an answer or a stream. Only the answer can be kept.
    """
    kind, parts = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind in (typing.Union, UnionType):
        members = tuple(map(_type_after_await, [each for each in parts if not _is_stream(each)] or parts))
        return (
            annotation
            if members == parts
            else Any
            if Any in members
            else reduce(lambda one, other: one | other, members)
        )
    if kind in (Awaitable, Coroutine, asyncio.Future, asyncio.Task):
        return parts[-1] if parts else Any
    return annotation


def _is_stream(annotation: Any) -> bool:
    kind = typing.get_origin(annotation) or annotation
    return isinstance(kind, type) and issubclass(kind, Iterator | AsyncIterator)


# Annotations ----------------------------------------------------------------------------------------------------------


def _return_type(function: Any) -> Any:
    """Resolve a return annotation; what its module imports for type checkers alone is imported now."""
    scope: dict[str, Any] = getattr(function, "__globals__", {})
    found: dict[str, Any] = {}

    def only_returns() -> None: ...

    only_returns.__annotations__ = {"return": _annotations(function)["return"]}
    while True:
        try:
            return typing.get_type_hints(only_returns, scope, found or None, include_extras=True)["return"]
        except NameError as error:
            if error.name is None or error.name in found:
                raise
            found[error.name] = _imported_for_checking(function, error.name)


def _annotations(function: Any) -> Mapping[str, Any]:
    try:
        return getattr(function, "__annotations__", None) or {}
    except NameError:  # from Python 3.14 on they are evaluated when they are asked for
        found: Any = importlib.import_module("annotationlib")
        return found.get_annotations(function, format=found.Format.STRING)


def _imported_for_checking(function: FunctionType, name: str) -> Any:
    """Import what a module imports under this name where only type checkers look.

    Raises: NameError.
    """
    module = sys.modules.get(function.__module__)
    with suppress(OSError, TypeError, SyntaxError, ImportError, AttributeError):
        for node in _checked_imports(ast.parse(inspect.getsource(cast("Any", module)))):
            for alias in node.names:
                if (alias.asname or alias.name.partition(".")[0]) == name:
                    return _import(node, alias, getattr(module, "__package__", None))
    raise NameError(f"{name!r} cannot be imported", name=name)


def _checked_imports(tree: ast.Module) -> Iterator[ast.Import | ast.ImportFrom]:
    for node in ast.walk(tree):
        if isinstance(node, ast.If) and ast.unparse(node.test).rpartition(".")[2] == "TYPE_CHECKING":
            yield from (each for each in node.body if isinstance(each, ast.Import | ast.ImportFrom))


def _import(node: ast.Import | ast.ImportFrom, alias: ast.alias, package: str | None) -> Any:
    if isinstance(node, ast.Import):
        found = importlib.import_module(alias.name)
        return found if alias.asname else sys.modules[alias.name.partition(".")[0]]
    module = importlib.import_module("." * node.level + (node.module or ""), package)
    if hasattr(module, alias.name):
        return getattr(module, alias.name)
    return importlib.import_module(f"{module.__name__}.{alias.name}")
