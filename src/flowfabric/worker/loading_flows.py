"""Finding the workflow to submit: `app.py:report`, `module:digest`, or a function that builds one from arguments.

A name is that of a variable or function, or the workflow's own.
"""

from __future__ import annotations

import inspect
import time
import typing
from collections.abc import Mapping
from types import ModuleType
from typing import Any, Final, cast

import msgspec

from flowfabric.client.flow_submitting import Submitted, since
from flowfabric.client.values import TypedDecoder
from flowfabric.contract import ids
from flowfabric.contract.errors import Misuse
from flowfabric.contract.flow import FlowCreate
from flowfabric.parameters import signature_of
from flowfabric.worker.flows import Flow
from flowfabric.worker.loading import import_place, split_reference

_ARGUMENTS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
EXAMPLE: Final = "app.py:digest"


def load_flow(reference: str, arguments: bytes = b"{}") -> FlowCreate:
    """Import the workflow that a reference names, and return the command that creates it.

    Its result is that of the part that is named, or of its last one if there is only one such.
    arguments: a JSON object, for a function that builds the workflow.

    Raises: `Misuse` when there is none, or its arguments are wrong; `AppBroken` when the module's code fails.
    """
    place, name = split_reference(reference)
    module = import_place(reference, place)
    found = _find_flow(module, name) if name else _only(reference, module)
    if inspect.isfunction(found):
        found = found(**_decode_arguments(found, name, arguments))
    elif arguments != b"{}":
        raise Misuse(f"{reference} takes no arguments: only a function that returns a workflow does")
    if isinstance(found, Submitted):
        part = cast("Submitted[Any]", found).wanted()
        members = since(part.members, time.time_ns() // 1_000_000)
        return FlowCreate(
            flow_kind=ids.Kind(part.flow_kind), members=members, answer=part.name, policy=part.policy
        )
    raise Misuse(
        f"{reference} is a {type(found).__name__}, no workflow: name one, a part of it, or a function that returns it"
    )


def _find_flow(module: ModuleType, name: str) -> Any:
    if name in vars(module):
        return vars(module)[name]
    for value in vars(module).values():
        if isinstance(value, Flow) and value.name == name:
            return value
    known = ", ".join((*_flows(module), *_functions(module))) or "none"
    raise Misuse(f"{module.__name__} has no workflow {name}: it has {known}")


def _flows(module: ModuleType) -> Mapping[str, Any]:
    return {name: value for name, value in vars(module).items() if isinstance(value, Submitted)}


def _functions(module: ModuleType) -> list[str]:
    """Name the module's own functions that are no tasks: some may return a workflow."""
    return [
        name
        for name, value in vars(module).items()
        if inspect.isfunction(value) and value.__module__ == module.__name__ and not name.startswith("_")
    ]


def _only(reference: str, module: ModuleType) -> Any:
    """Return the only workflow of a module."""
    found = _flows(module)
    whole = {id(value): value for value in found.values() if isinstance(value, Flow)}
    if len(whole) == 1:
        return next(iter(whole.values()))
    known = ", ".join((*found, *_functions(module)))
    known = f"it has {known}" if known else "it has none"
    raise Misuse(f"which workflow of {reference}? {known}", next=f"name it after a colon, as in {EXAMPLE}")


def _decode_arguments(function: Any, name: str, arguments: bytes) -> dict[str, Any]:
    """Turn JSON into what a function takes."""
    try:
        given = _ARGUMENTS.decode(arguments)
        signature_of(function).bind(**given)
        hints = typing.get_type_hints(function)
        return {
            key: TypedDecoder(hints.get(key, Any), f"argument {key} of {name}").decode(value)
            for key, value in given.items()
        }
    except (ValueError, TypeError, NameError) as error:
        raise Misuse(f"{name}: {error}", next=f"give its arguments as JSON: {_example(function)}") from error


def _example(function: Any) -> str:
    names = ", ".join(f'"{name}": ...' for name in signature_of(function).parameters)
    return f"--input '{{{names}}}'"
