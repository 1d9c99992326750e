"""The step whose function runs here, and the steps that this function begins.

A stored step does not run again, so nothing outside may depend on its inner steps. A step that fails or is cut off may:
it then gets the results of its inner steps again, and repeats the one that it has failed of.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.contract.step import StepDone, name_inside
from flowfabric.worker.errors import PermanentError

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps


class Scope(msgspec.Struct, eq=False):
    """One call of a step's function."""

    name: str
    inner: list[str] = []
    """The names that it has requested."""
    failures: list[StepDone] = []
    """Of inner steps. They are stored if the function goes on with another one."""
    counts: dict[str, int] = {}
    """How often it has taken each name with a number."""
    correlation_id: str = ""
    """Of its frames, once it has written one."""
    has_failed: bool = False
    is_paused: bool = False
    """A part of it has met a pause of the run, so its outcome does not count."""

    def raise_if_paused(self, pause: BaseException | None) -> None:
        """Raise the pause that the function has caught, or got as a result of `gather`."""
        if self.is_paused and pause is not None:
            raise pause


SCOPE: Final = ContextVar[Scope | None]("flowfabric_step", default=None)


def is_in_step() -> bool:
    """Say whether a step's function runs here."""
    return SCOPE.get() is not None


def step_here() -> str:
    """Return the name of the step whose function runs here, empty outside of steps."""
    scope = SCOPE.get()
    return scope.name if scope is not None else ""


def check_may_wait(name: str) -> None:
    """Refuse to wait inside a step: it would hold the worker meanwhile, or repeat its work."""
    if outer := step_here():
        raise PermanentError(
            f"step {outer!r} cannot wait for {name!r}: wait in the task itself, between two steps",
            category="wait_in_step",
        )


async def begin_inside(steps: Steps, scope: Scope, name: str) -> None:
    """Add an inner step to the current try of its outer one."""
    await store_failures_of(steps, scope)
    await wait_for_former_try(steps, name)
    if scope.has_failed:
        raise asyncio.CancelledError("the step has ended")
    steps.check_unused(name)
    scope.inner.append(name)


async def store_failures_of(steps: Steps, scope: Scope) -> None:
    """Store the failures of inner steps, because their outer one goes on."""
    while scope.failures and not scope.has_failed:
        failure = scope.failures.pop(0)
        # The outer step may fail meanwhile. Its next try waits for this write, or it would store another end.
        stored = steps.inner[failure.name] = steps.run.loop.create_future()
        try:
            await steps.store(failure)
        finally:
            if not stored.done():
                steps.inner.pop(failure.name).set_result(None)


async def wait_for_former_try(steps: Steps, name: str) -> None:
    """Wait for an inner step that has outlasted a try of its outer one."""
    if name in steps.inner and name not in steps.names:
        await asyncio.wait((steps.inner[name],))


async def note_inside(steps: Steps, name: str) -> None:
    """Store inside of which step a name has begun, if in any. Later starts do not miss it then."""
    if (scope := SCOPE.get()) is not None:
        with steps.cut_on_error(name):
            await steps.note(name_inside(name), steps.failures.step_of(scope.name))
