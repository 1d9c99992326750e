"""Keeps an eager task factory of the program away from the package's tasks, and from the branches of handlers.

The package relies on `create_task` returning before its task begins. A handler has to begin its branches in the same
order on every worker, whatever factory that has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

IN_HANDLER: Final = ContextVar("flowfabric_in_handler", default=False)


def keep_tasks_lazy() -> None:
    """Wrap the task factory of the running loop if it is eager. The program's other tasks stay eager."""
    loop = asyncio.get_running_loop()
    factory = loop.get_task_factory()
    if factory is not None and loop.create_task(_probe()).done():
        loop.set_task_factory(partial(_create_task, factory))


async def _probe() -> None:
    """End at once."""


def _create_task(
    eager: Callable[..., asyncio.Future[Any]], loop: asyncio.AbstractEventLoop, coro: Any, **options: Any
) -> asyncio.Future[Any]:
    frame = getattr(coro, "cr_frame", None)
    if IN_HANDLER.get() or (
        frame is not None and frame.f_globals.get("__name__", "").startswith("flowfabric.")
    ):
        return asyncio.Task(coro, loop=loop, **options)
    return eager(loop, coro, **options)
