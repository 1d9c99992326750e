"""Resources: what the handlers of a worker process share, such as a pool of connections, made once for all of them."""

from __future__ import annotations

import asyncio
import inspect
import typing
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from contextvars import Context, copy_context
from typing import Any, TypeVar

import msgspec

from flowfabric.contract.errors import Misuse
from flowfabric.deadlines import shield
from flowfabric.parameters import signature_of
from flowfabric.telemetry import log

_LOG = log.get_logger("flowfabric.worker")

Value = TypeVar("Value")
Manager = Callable[[], AbstractAsyncContextManager[Any]]
Making = TypeVar("Making", bound=Callable[[], Any])


class Resource(msgspec.Struct, frozen=True):
    """How to make something that tasks ask for by its type."""

    kind: Any
    make: Manager


def resource_from(function: Callable[[], Any]) -> Resource:
    """Read the type of a resource from its function.

    Raises: `Misuse` when that is no asynchronous context manager, or does not say what it yields.
    """
    name = getattr(function, "__qualname__", repr(function))
    inner = inspect.unwrap(function)
    if not inspect.isasyncgenfunction(inner):
        raise Misuse(f"resource {name} is an `async def` that yields once: what tasks share")
    if signature_of(inner).parameters:
        raise Misuse(f"resource {name} takes no arguments")
    try:
        returned = typing.get_type_hints(inner).get("return")
    except (NameError, TypeError) as error:
        raise Misuse(f"resource {name}: its annotation cannot be resolved: {error}") from error
    kinds = typing.get_args(returned)
    if not kinds:
        raise Misuse(f"resource {name} says what it yields: `-> AsyncIterator[Pool]`")
    return Resource(kinds[0], function if inner is not function else asynccontextmanager(function))


class Resources:
    """The resources of one worker, open from its start until its tasks have ended. Belongs to one event loop."""

    def __init__(self, resources: Iterable[Resource]) -> None:
        self._resources: tuple[Resource, ...] = tuple(dict.fromkeys(resources))
        self._variables: Context = copy_context()
        """The worker's. An attempt may open a resource, whose tasks must not stay in that run."""
        self._values: dict[Resource, Any] = {}
        self._opening: asyncio.Future[None] | None = None
        self._keeper: asyncio.Task[None] | None = None
        self._closing: asyncio.Event = asyncio.Event()

    def get(self, kind: type[Value], own: Iterable[Resource] = ()) -> Value:
        """Return the resource of a type: one of `own`, or else that of the last app that has one.

        Raises: `Misuse` when there is none.
        """
        values = {each.kind: self._values[each] for each in (*self._values, *own) if each in self._values}
        if kind not in values:
            known = ", ".join(getattr(each, "__name__", str(each)) for each in values) or "none"
            name = getattr(kind, "__name__", str(kind))
            raise Misuse(f"no resource of type {name}: make it with @app.resource; there are: {known}")
        return values[kind]

    async def open(self) -> None:
        """Make them unless they are open. After one has ended by itself, all are made again.

        Raises: what making one raises; the next call tries again.
        """
        if not self._resources:
            return
        if self._opening is None:
            loop = asyncio.get_running_loop()
            self._opening = loop.create_future()
            # A context manager is left in the task that entered it.
            self._keeper = loop.create_task(
                self._keep(self._opening), name="flowfabric-resources", context=self._variables.copy()
            )
        await shield(self._opening)

    async def open_early(self) -> None:
        """Make them before anything needs them; where that fails, each attempt tries again."""
        try:
            await self.open()
        except Exception:  # the program's own code may raise anything
            _LOG.warning("resource_failed", exc_info=True)

    async def _keep(self, opening: asyncio.Future[None]) -> None:
        try:
            async with AsyncExitStack() as stack:
                values = {each: await stack.enter_async_context(each.make()) for each in self._resources}
                self._values = values
                opening.set_result(None)
                await self._closing.wait()
                self._values = {}
        except Exception as error:  # as above
            if opening.done():
                _LOG.warning("resource_failed", exc_info=True)
            else:
                opening.set_exception(error)
        finally:
            if not opening.done():
                opening.set_exception(RuntimeError("making a resource was cancelled"))
            if not self._closing.is_set():
                self._opening = None

    def begin_closing(self) -> asyncio.Task[None] | None:
        """Return the task that leaves all of them, the last one first. One that is still being made is cancelled."""
        self._closing.set()
        if self._keeper is not None and self._opening is not None and not self._opening.done():
            self._keeper.cancel()
        return self._keeper

    async def close(self) -> None:
        """Leave all of them, however long that takes."""
        if (closing := self.begin_closing()) is not None:
            await asyncio.wait((closing,))
