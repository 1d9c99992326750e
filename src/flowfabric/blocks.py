"""Context managers from generators, for blocks around users' code.

`contextlib` assigns to the `__traceback__` of an exception that passes through. A frozen dataclass refuses that, and
its refusal then replaces the user's exception. These use `with_traceback` and are otherwise the same.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Generic, ParamSpec, TypeVar

Value = TypeVar("Value")
Arguments = ParamSpec("Arguments")


def block(
    function: Callable[Arguments, Generator[Value]],
) -> Callable[Arguments, AbstractContextManager[Value, None]]:
    """Make a context manager of a generator that yields once and swallows no exception."""

    @functools.wraps(function)
    def begin(*args: Arguments.args, **kwargs: Arguments.kwargs) -> _Block[Value]:
        return _Block(function(*args, **kwargs))

    return begin


def async_block(
    function: Callable[Arguments, AsyncGenerator[Value]],
) -> Callable[Arguments, AbstractAsyncContextManager[Value, None]]:
    """Do `block` for an asynchronous generator."""

    @functools.wraps(function)
    def begin(*args: Arguments.args, **kwargs: Arguments.kwargs) -> _AsyncBlock[Value]:
        return _AsyncBlock(function(*args, **kwargs))

    return begin


class _Block(Generic[Value]):
    __slots__ = ("_generator",)

    def __init__(self, generator: Generator[Value]) -> None:
        self._generator = generator

    def __enter__(self) -> Value:
        return next(self._generator)

    def __exit__(self, _: object, error: BaseException | None, trace: TracebackType | None, /) -> None:
        if error is None:
            next(self._generator, None)
            return
        try:
            self._generator.throw(error)
        except BaseException as raised:
            if not _has_passed(error, raised):
                raise
            error.with_traceback(trace)


class _AsyncBlock(Generic[Value]):
    __slots__ = ("_generator",)

    def __init__(self, generator: AsyncGenerator[Value]) -> None:
        self._generator = generator

    async def __aenter__(self) -> Value:
        return await anext(self._generator)

    async def __aexit__(self, _: object, error: BaseException | None, trace: TracebackType | None, /) -> None:
        if error is None:
            await anext(self._generator, None)
            return
        try:
            await self._generator.athrow(error)
        except BaseException as raised:
            if not _has_passed(error, raised):
                raise
            error.with_traceback(trace)


def _has_passed(error: BaseException, raised: BaseException) -> bool:
    """Say whether a generator has let an error through. Python wraps the ones that end an iteration."""
    is_wrapped = isinstance(error, StopIteration | StopAsyncIteration) and type(raised) is RuntimeError
    return raised is error or (is_wrapped and raised.__cause__ is error)
