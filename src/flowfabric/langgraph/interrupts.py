"""`interrupt` inside of a node that is a step.

LangGraph runs such a node again from its top for each answer. Each of these runs is a step, and the result of an
interrupted one is its question. LangGraph hands out answers in the order of the calls. So a stored step takes as many
as its function took: otherwise the next question would get one of them.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Generator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, cast

import msgspec
from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt, interrupt

from flowfabric.blocks import block
from flowfabric.contract.errors import Misuse
from flowfabric.contract.step import short_name
from flowfabric.langgraph.running import node_here, scratchpad
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.replay.by_input import steps_here

_ANSWERS: Final = ContextVar["Answers | None"]("flowfabric_answers", default=None)


class Answers:
    """The answers that one step takes. A note has their number, as the step may fail or be cut off afterwards."""

    def __init__(self, step: str) -> None:
        self._note: Final = f"{short_name(step)}: answered interrupts"
        self._has_run: bool = False
        self.taken: int = 0

    @block
    def count(self) -> Generator[None]:
        """Surround the node's function."""
        self._has_run, pad = True, scratchpad()
        if pad is not None and not isinstance(pad.interrupt_counter, _Counter):
            object.__setattr__(pad, "interrupt_counter", _Counter(pad.interrupt_counter))
        former = _ANSWERS.set(self)
        try:
            yield
        except Exception as error:
            frames = traceback.walk_tb(error.__traceback__)
            if self.taken and any(frame.f_code is interrupt.__code__ for frame, _ in frames):
                self.taken -= 1  # the last call had no answer, or an invalid one
            raise
        finally:
            _ANSWERS.reset(former)

    async def store(self) -> None:
        """Store their number, before the step ends."""
        await steps_here().note(self._note, str(self.taken))

    @block
    def replay(self) -> Generator[None]:
        """Surround the step. Take the answers in place of its function, if that does not run."""
        kept = steps_here().journal.kept
        try:
            yield
        finally:
            if not self._has_run and kept is not None and (note := kept.steps.get(self._note)):
                for _ in range(int(msgspec.json.decode(note.payload.data, type=str))):
                    with suppress(GraphInterrupt):
                        interrupt(None)


class _Counter:
    """Stands in for LangGraph's counter. Several steps, and the code between them, may share one."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count: Final = count

    def __call__(self) -> int:
        if (answers := _ANSWERS.get()) is not None:
            answers.taken += 1
        return self._count()


def question_in(signal: GraphInterrupt) -> Interrupt:
    """Return the node's own interrupt. A graph inside of it would go on from a checkpoint that a later start lacks."""
    if scratchpad() is not None:
        try:
            interrupt(None)
        except GraphInterrupt as own:
            if [each.id for each in signal.args[0]] == [each.id for each in own.args[0]]:
                return signal.args[0][0]
    raise PermanentError(
        f"{node_here()} is one step, so a graph inside of it cannot interrupt: put `once` around the nodes of that "
        "graph instead",
        category=Misuse.code,
    ) from signal


def raise_if_question(result: Any) -> Any:
    """Return a node's result, or interrupt with its question. That gets an id of this start."""
    if not isinstance(result, Interrupt):
        return result
    interrupt(result.value, response_schema=cast("Interrupt[Any]", result).response_schema)
    raise PermanentError(
        f"{node_here()} would get the answer to an earlier question, as the checkpointer has kept the work of an "
        "earlier start: answer an interrupt in the run that got it",
        category=Misuse.code,
    )
