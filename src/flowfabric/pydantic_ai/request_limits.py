"""`request_timeout` cancels a step by a timer that no replay knows. Here it becomes a failure of the step."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Generator, Mapping
from typing import Any, Final

import anyio
from pydantic_ai.exceptions import ModelRequestTimeout

from flowfabric.blocks import block
from flowfabric.worker.step_records import TooLateAgain

SET_WITHIN_S: Final = 1.0
"""How long before a request its deadline may have been set. An earlier deadline is of another scope."""


class RequestLimit:
    """The time limit of the request that the current task is about to make, if it has one."""

    def __init__(self, model_name: str, settings: Mapping[str, Any]) -> None:
        self._model_name: Final = model_name
        self._seconds: Final[float | None] = settings.get("request_timeout")
        self._deadline: float = math.inf
        if self._seconds is not None:
            deadline = anyio.current_effective_deadline()
            if deadline - anyio.current_time() > self._seconds - SET_WITHIN_S:
                self._deadline = deadline

    @block
    def inside_step(self) -> Generator[None]:
        """Raise the timeout in place of its cancel, so that the step stores it."""
        try:
            yield
        except asyncio.CancelledError:
            if self._seconds is None or anyio.current_time() < self._deadline:
                raise
            raise ModelRequestTimeout(self._model_name, self._seconds) from None

    @block
    def around_step(self) -> Generator[None]:
        """Raise the timeout for a stored cancel: it may have come outside of the step's function."""
        try:
            yield
        except TooLateAgain as error:
            if self._seconds is None:
                raise
            raise ModelRequestTimeout(self._model_name, self._seconds) from error
