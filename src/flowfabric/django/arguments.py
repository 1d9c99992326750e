"""A Django task's options, and its run's input: `args`, `kwargs` and the arguments that limits count by name."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from inspect import Parameter, Signature
from typing import Any, Final

from flowfabric.contract import limits
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.django.interface import Task
from flowfabric.parameters import signature_of
from flowfabric.worker import App

SCHEDULING: Final = frozenset({"schedule", "timezone", "overlap", "catch_up"})
"""The options that belong to a task's schedule."""
_TAKEN: Final = frozenset({"ctx", "args", "kwargs"})


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowFabricTask(Task):
    """A task with options of `@app.task`: `@task(retries=3, timeout="5m", schedule="@daily")`."""

    options: Mapping[str, Any] = field(default_factory=dict, hash=False)


def find_named(task: Task) -> list[Parameter]:
    """Return the parameters that an input may have by name. Only limits need their defaults, which get published."""
    is_counted = _is_counted(task)
    return [
        Parameter(each.name, Parameter.KEYWORD_ONLY, default=_default(each) if is_counted else None)
        for each in filter(_has_own_name, _parameters(task))
    ]


def build_input(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the input of a run. Only the store knows a budget's `per`, so a budget gets every short argument."""
    whole = {"args": args, "kwargs": kwargs}
    if not _is_counted(task):
        return whole
    values = dict(zip(_positional(task), args, strict=False)) | dict(kwargs)
    names = [each.name for each in _parameters(task) if _has_own_name(each) and each.name in values]
    per = options_of(task).get("per")
    return whole | {name: values[name] for name in names if name == per or _is_short(values[name])}


def split_input(task: Task, whole: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return positional and keyword arguments. Schedules and the command line submit by name alone.

    The dashboard's form sends `args` and `kwargs` beside all names, with null for an empty field.
    """
    if "args" not in whole and "kwargs" not in whole:
        return [], dict(whole)
    args = list(whole.get("args", ()))
    named = {name: value for name, value in whole.items() if name not in _TAKEN and value is not None}
    for name in _positional(task)[: len(args)] if named else ():
        named.pop(name, None)
    return args, named | dict(whole.get("kwargs", {}))


def options_of(task: Task) -> Mapping[str, Any]:
    """Return the options of `@app.task`. A task that was declared for another backend has none."""
    return task.options if isinstance(task, FlowFabricTask) else {}


def policy_of(task: Task) -> ExecutionPolicy | None:
    """Return the retries, timeouts and limits of a task's runs. Raises: `Misuse` for an option that cannot work."""
    options = {name: value for name, value in options_of(task).items() if name not in SCHEDULING}
    if not options:
        return None

    def stand_in(**_: Any) -> None: ...

    vars(stand_in)["__signature__"] = Signature(find_named(task))
    return App().task(name=task.module_path, **options)(stand_in).defaults.policy


def _is_counted(task: Task) -> bool:
    return any(map(options_of(task).get, ("per", "budget")))


def _parameters(task: Task) -> list[Parameter]:
    found = list(signature_of(task.func).parameters.values())
    return found[1:] if task.takes_context else found


def _positional(task: Task) -> list[str]:
    kinds = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
    return [each.name for each in _parameters(task) if each.kind in kinds]


def _has_own_name(parameter: Parameter) -> bool:
    kinds = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
    return parameter.kind in kinds and parameter.name not in _TAKEN


def _default(parameter: Parameter) -> object:
    return None if parameter.default is Parameter.empty else parameter.default


def _is_short(value: object) -> bool:
    return isinstance(value, int) or (isinstance(value, str) and len(value) <= limits.NAME_LENGTH_MAX)
