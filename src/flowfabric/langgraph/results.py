"""The results of nodes, as steps store them.

LangGraph's own serializer keeps a result, so that the graph goes on with the same objects: commands, messages, models
of the application. Plain JSON is kept as such. No code comes out of the store: beside LangGraph's own, only types are
made again that hold data and are imported here.
"""

from __future__ import annotations

import base64
import copy
import functools
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any, Final, cast

import msgspec
from langchain_core.messages import AIMessage, BaseMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.types import Send
from pydantic import BaseModel, RootModel
from pydantic_core import to_jsonable_python

from flowfabric.langgraph.running import node_here
from flowfabric.worker.attempt import current_attempt
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.input_digests import SCALARS

MARK: Final = "langgraph"
"""The field by which it is seen that a result is not plain JSON."""
PLAIN: Final = (dict, list, tuple, str, int, float)
"""Objects of types that derive from these may come back as these."""
SHOWN_MAX: Final = 64 * 1024
"""Bytes of the form for people; of what is larger only the serialized one is kept."""


class _NodeResult(msgspec.Struct, omit_defaults=True):
    """A node's result that is no plain JSON. The fields from `shown` on are for people, and count models' usage."""

    langgraph: tuple[str, str]
    """As LangGraph's serializer has it: how, and the data in base64."""
    types: list[tuple[str, str]]
    """The application's types in it, by module and name."""
    inputs: list[str | None] = []
    """The ids of the input's messages, if it refers to any. LangGraph draws new ones at each start."""
    shown: Any = None
    model: str = ""
    usage: dict[str, int] = {}
    tool_calls: list[str] = []


def message_ids(value: Any) -> list[str | None]:
    """Return the ids of all messages in a value."""
    return [each.id for each in _inside(value) if isinstance(each, BaseMessage)]


def encode_result(value: Any, inputs: list[str | None]) -> Any:
    """Return plain JSON as it is, and anything else so that it can be made again."""
    objects = tuple(_inside(value))
    types = frozenset(_name_of(type(each)) for each in objects if _holds_data(type(each)))
    if not types and _is_plain(value):
        return value
    serializer = _serializer(frozenset(name for name in types if _type_named(*name) is not None))
    try:
        how, data = _serialize(serializer, _with_inner_types(value), objects)
    except Exception:  # a model may write by itself what cannot be kept as it is
        how, data = _serialize(serializer, value, objects)
    earlier = set(inputs) - {None}
    answers = [each for each in objects if isinstance(each, AIMessage) and each.id not in earlier]
    usages = [each.usage_metadata for each in answers if each.usage_metadata is not None]
    return _NodeResult(
        langgraph=(how, base64.b64encode(data).decode()),
        types=sorted(types),
        inputs=[] if earlier.isdisjoint(message_ids(value)) else inputs,
        shown=_readable_form(value),
        model=next((str(name) for each in answers if (name := each.response_metadata.get("model_name"))), ""),
        usage={
            "input_tokens": sum(each["input_tokens"] for each in usages),
            "output_tokens": sum(each["output_tokens"] for each in usages),
        }
        if usages
        else {},
        tool_calls=[call["name"] for each in answers for call in each.tool_calls],
    )


def _serialize(serializer: JsonPlusSerializer, value: Any, objects: Iterable[object]) -> tuple[str, bytes]:
    """Serialize a value if the types of these objects come back from it."""
    try:
        serialized = serializer.dumps_typed(value)
    except TypeError as error:
        raise _encode_error(str(error)) from error
    again = {type(each) for each in _inside(serializer.loads_typed(serialized))}
    if lost := next(
        (type(each) for each in objects if not isinstance(each, PLAIN) and type(each) not in again), None
    ):
        raise _encode_error(f"define {lost.__qualname__} in a module, as a dataclass or pydantic model")
    return serialized


def _with_inner_types(value: Any) -> Any:
    """Return a copy for the serializer, which would make dicts of the objects in a model, such as a tool's artifact."""
    kind = type(cast("object", value))
    if issubclass(kind, BaseModel):
        return value if issubclass(kind, RootModel) else _stand_in_for(value)
    if issubclass(kind, dict):
        return {key: _with_inner_types(each) for key, each in value.items()}
    if kind in (list, tuple):
        return [_with_inner_types(each) for each in value]
    if isinstance(value, Send):
        names = ["arg"]
    elif is_dataclass(kind):
        names = [field.name for field in fields(value)]
    else:
        return value
    copied = copy.copy(value)
    for name in names:
        object.__setattr__(copied, name, _with_inner_types(getattr(value, name)))
    return copied


def _stand_in_for(model: BaseModel) -> object:
    """Return what the serializer writes as this model, with the arguments that make it again."""
    kind, arguments = type(model), model.model_dump(warnings=False)
    for name, field in kind.model_fields.items():
        if name not in arguments:
            continue
        if any(isinstance(each, BaseModel) or is_dataclass(each) for each in _inside(getattr(model, name))):
            arguments[name] = _with_inner_types(getattr(model, name))
        if isinstance(field.validation_alias, str) and kind.model_config.get("validate_by_alias", True):
            arguments[field.validation_alias] = arguments.pop(name)
    return type(kind.__name__, (), {"__module__": kind.__module__, "model_dump": arguments.copy})()


def decode_result(name: str, value: Any, find_inputs: Callable[[], list[str | None]]) -> Any:
    """Make again what a node has returned."""
    if not (isinstance(value, dict) and MARK in value):
        return cast("Any", value)
    with current_attempt().fatal_errors():  # else the graph's own retries would run the node again
        result = _load(name, found := msgspec.convert(value, _NodeResult))
    if found.inputs and len(found.inputs) == len(inputs := find_inputs()):  # else the graph has changed
        current = set(inputs)
        ids = {old: new for old, new in zip(found.inputs, inputs, strict=True) if old and old not in current}
        for each in _inside(result) if ids else ():
            if isinstance(each, BaseMessage) and each.id in ids:
                each.id = ids[each.id]
    return result


def _load(name: str, found: _NodeResult) -> Any:
    for module, kind in found.types:
        if _type_named(module, kind) is None:
            raise PermanentError(
                f"step {name!r} returned {module}.{kind}: have the task's module import it",
                category="step_decode_error",
            )
    how, data = found.langgraph
    return _serializer(frozenset(found.types)).loads_typed((how, base64.b64decode(data)))


@functools.lru_cache(maxsize=256)
def _serializer(types: frozenset[tuple[str, str]]) -> JsonPlusSerializer:
    return JsonPlusSerializer(allowed_msgpack_modules=tuple(types) or None)


def _encode_error(why: str) -> PermanentError:
    return PermanentError(f"the result of {node_here()} cannot be kept: {why}", category="step_encode_error")


def _is_plain(value: Any) -> bool:
    """Say whether a value is the same after it was written as JSON and read again."""
    if isinstance(value, dict) and MARK in value:
        return False
    try:
        return bool(msgspec.json.decode(msgspec.json.encode(value)) == value)
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError):
        return False


def _inside(value: Any) -> Iterable[object]:
    """Yield a value and all that is in it, except plain scalars."""
    waiting, seen = [value], set[int]()
    while waiting:
        each = waiting.pop()
        if type(each) in SCALARS or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        if isinstance(each, dict):
            waiting += [*each, *each.values()]
        elif isinstance(each, list | tuple | set | frozenset):
            waiting += each
        elif isinstance(each, BaseModel):
            waiting += vars(each).values()
        elif isinstance(each, Send):
            waiting.append(each.arg)
        elif is_dataclass(each):
            waiting += [getattr(each, field.name) for field in fields(each)]


def _holds_data(kind: type) -> bool:
    """Say whether a type does nothing but hold data when it is made."""
    return hasattr(kind, "_fields") or is_dataclass(kind) or issubclass(kind, Enum | BaseModel)


def _name_of(kind: type) -> tuple[str, str]:
    return kind.__module__, kind.__name__


def _type_named(module: str, name: str) -> type | None:
    found: object = getattr(sys.modules.get(module), name, None)
    return found if isinstance(found, type) and _holds_data(found) else None


def _readable_form(value: Any) -> Any:
    """Return the form for people, or nothing: that is no reason to fail."""

    def describe(each: Any) -> Any:
        return {"node": each.node, "arg": each.arg} if isinstance(each, Send) else repr(each)

    with suppress(Exception):  # models are the application's
        shown = to_jsonable_python(value, fallback=describe, bytes_mode="base64")
        if len(data := msgspec.json.encode(shown)) <= SHOWN_MAX:
            return msgspec.json.decode(data)  # with null for NaN, which a step would refuse
    return None
