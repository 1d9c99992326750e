"""A run as a test sees it: the calls of any other run, after each of which all happens that happens at that instant."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from flowfabric.client.run import Run


class LabRun:
    """A run, as a test sees it."""

    def __init__(
        self,
        run: Run[Any],
        act: Callable[[Coroutine[Any, Any, Any]], Any],
        read: Callable[[Coroutine[Any, Any, Any]], Any],
        result: Callable[[Run[Any]], Coroutine[Any, Any, Any]],
        find_part: Callable[[Run[Any], str], Coroutine[Any, Any, LabRun]] | None = None,
    ) -> None:
        """Wrap a run of the lab's client, which makes its calls."""
        self._run: Final = run
        self._act: Final = act
        self._read: Final = read
        self._result: Final = result
        self._find_part: Final = find_part
        self.id: Final = run.id

    def __repr__(self) -> str:
        return f"<LabRun {self.id}>"

    @property
    def state(self) -> Any:
        """The run's state in one word."""
        return self._read(self._run.state())

    def result(self) -> Any:
        """Skip retries and sleeps, and return the result, or raise how the run ended.

        Raises: `StillWaiting` when the run, or one that it has called, waits for an answer, a worker or a higher limit.
        """
        __tracebackhide__ = True
        return self._read(self._result(self._run))

    def part(self, name: str) -> Any:
        """Return the `LabRun` of a task that the run has called or submitted, or of a member of its workflow.

        Raises: `Misuse` with the names that there are.
        """
        __tracebackhide__ = True
        assert self._find_part is not None, "the lab gives it to each of its runs"
        return self._read(self._find_part(self._run, name))

    def approve(self, key: str | None = None, *, reason: str = "", by: str = "") -> Any:
        """Approve what the run asks; return whether it goes on by this."""
        __tracebackhide__ = True
        return self._act(self._run.approve(key, reason=reason, by=by))

    def reject(self, key: str | None = None, *, reason: str = "", by: str = "") -> Any:
        """Reject what the run asks; return whether it goes on by this."""
        __tracebackhide__ = True
        return self._act(self._run.reject(key, reason=reason, by=by))

    def signal(
        self,
        key: str,
        value: object = None,
        *,
        name: str = "",
        by: str = "",
        idempotency_key: str | None = None,
    ) -> Any:
        """Send a signal; return whether the run goes on by this."""
        __tracebackhide__ = True
        call = self._run.signal(key, value, name=name, by=by, idempotency_key=idempotency_key)
        return self._act(call)

    def cancel(self, reason: str = "") -> Any:
        """Cancel the run."""
        __tracebackhide__ = True
        return self._act(self._run.cancel(reason))

    def attempts(self) -> Any:
        """Return every attempt, oldest first."""
        __tracebackhide__ = True
        return self._read(self._run.attempts())

    def steps(self) -> Any:
        """Return the steps and waits that the run has finished."""
        __tracebackhide__ = True
        return self._read(self._run.steps())

    def stream(self) -> Any:
        """Return the values of the frames written so far."""
        __tracebackhide__ = True
        return self._read(self._read_stream())

    def log(self) -> Any:
        """Return the lines that the run and its called tasks have logged so far, with the engine's warnings."""
        __tracebackhide__ = True
        return self._read(self._read_log())

    async def _read_log(self) -> list[str]:
        return [line.text async for line in self._run.log(follow=False)]

    async def _read_stream(self) -> list[Any]:
        return [frame.value async for frame in self._run.stream(follow=False)]
