"""Finds an agent or graph that works between two of its steps, while the rest of the handler waits.

Its user cannot make steps of routers, instructions and retries. A suspension would stop it there, and it would lose a
race against any wait. A false find only puts the suspension off.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from flowfabric.worker.attempt import Attempt
from flowfabric.worker.branches import Task, with_creators
from flowfabric.worker.replay.outside_steps import FIRST, frames_of, is_own_code, module_of, package_of

_COORDINATING: Final = {"anyio", "asyncio", "contextlib", "flowfabric"}
"""A branch in these packages alone may wait for another branch."""
_FRAMEWORKS: Final = ("langchain_core.", "langgraph.", "pydantic_ai.", "pydantic_graph.")
_ENTRY_POINTS: Final = {"langgraph.ainvoke", "pydantic_ai.run"}
"""A task that begins with another function of a framework, or in a private module, may idle in the background."""


def find_working_library(run: Attempt, waiting: Collection[Task | None]) -> str:
    """Name the program's call of an agent or graph that has no wait in it. In `ctx.first` any library counts."""
    own, branches = run.own_task, run.branches
    if own is None or not branches:
        return ""
    app = package_of(own)
    calls = {task: call for task in (own, *branches) if task not in waiting and (call := _call_in(task, app))}
    if not calls:
        return ""
    above = set(with_creators(branches, waiting))
    if any(task is not own and branches.get(task) is None for task in above):
        return ""  # a thread waits, and may belong to any branch
    in_frameworks = {task for task in {*calls, *above} if _call_in(task, app).startswith(_FRAMEWORKS)}
    with_inner_wait = set(with_creators(branches, map(branches.get, in_frameworks & above)))
    for task, call in calls.items():
        top = next(frames_of(task, into_generators=True))
        if module_of(top) == FIRST and task not in above:
            return call
        is_outermost = in_frameworks.intersection(with_creators(branches, [task])) == {task}
        is_entry = call in _ENTRY_POINTS and not module_of(top).startswith("pydantic_ai._")
        is_programs = task is own or is_entry or is_own_code(top, app)
        if is_outermost and is_programs and task not in with_inner_wait:
            return call
    return ""


def _call_in(task: Task, app: str) -> str:
    """Name the outermost function of a framework that a task awaits, or else of any library."""
    calls = [
        f"{package}.{frame.f_code.co_name}"
        for frame in frames_of(task, into_generators=True)
        if (package := module_of(frame).partition(".")[0]) not in _COORDINATING
        and not is_own_code(frame, app)
    ]
    return min(calls, key=lambda call: not call.startswith(_FRAMEWORKS), default="")
