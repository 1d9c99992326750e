"""The frames of a run that still count after its task or its steps have begun again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flowfabric.contract.step import StepInfo
from flowfabric.contract.stream import correlation_of_step, split_again, step_and_try

if TYPE_CHECKING:
    from flowfabric.client.run import RunFrame


def find_kept(frames: Sequence[RunFrame], steps: Sequence[StepInfo], before: RunFrame) -> list[RunFrame]:
    """Return the frames that still count when `before` comes; `steps` are the run's stored ones.

    A new attempt writes again all output outside of steps, and so does a step that had failed or was cut off. A
    finished step does not run again, so its frames stay.
    """
    writers = [(*split_again(frame.correlation_id), frame.attempt_index) for frame in (*frames, before)]
    last_again: dict[tuple[str | None, int], int] = {}
    for writer, again, attempt in writers:
        last_again[writer, attempt] = max(again, last_again.get((writer, attempt), 0))
    finished: dict[str | None, int] = {correlation_of_step(step.name): step.attempt_index for step in steps}
    done = {(correlation_of_step(step.name), step.attempt_index) for step in steps if step.outcome == "done"}
    # By attempt and try: after a failed attempt, tries count from 1 again.
    last_try: dict[str, tuple[int, int]] = {}
    for writer, attempt in (*finished.items(), *last_again):
        if (found := step_and_try(writer)) is not None:
            last_try[found[0]] = max((attempt, found[1]), last_try.get(found[0], (0, 1)))

    def counts(writer: str | None, attempt: int) -> bool:
        found = step_and_try(writer)
        has_failed = found is not None and (attempt, found[1]) < last_try[found[0]]
        is_current = attempt in (before.attempt_index, finished.get(writer))
        return (writer, attempt) in done or (is_current and not has_failed)

    kept = {
        (writer, again, attempt) for (writer, attempt), again in last_again.items() if counts(writer, attempt)
    }
    return [frame for frame, written_by in zip(frames, writers, strict=False) if written_by in kept]
