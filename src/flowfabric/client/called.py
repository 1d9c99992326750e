"""Methods that are easily taken for a value: without a call, `run.state == "completed"` would just be false."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

from flowfabric.contract.errors import Misuse

HOW: Final = "flowfabric_called"
"""Attribute of such a function: how it is called."""

Method = TypeVar("Method", bound=Callable[..., Any])


class _BoundMethod:
    """A method of an object, which refuses to be compared with text."""

    def __init__(self, function: Callable[..., Any], subject: object, how: str) -> None:
        self.__func__: Final = function
        self.__self__: Final = subject
        self._how: Final = how

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__func__(self.__self__, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__func__, name)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            raise Misuse(
                f"this compares a method with {str(other)!r}, which is never equal: write {self._how}"
            )
        return isinstance(other, _BoundMethod) and (self.__func__, self.__self__) == (
            other.__func__,
            other.__self__,
        )

    def __hash__(self) -> int:
        return hash((self.__func__, self.__self__))


class _Method:
    """The descriptor that stands in a class for the function."""

    def __init__(self, function: Callable[..., Any], how: str) -> None:
        self._function: Final = function
        self._how: Final = how

    def __get__(self, subject: object, _: type) -> Any:
        return self._function if subject is None else _BoundMethod(self._function, subject, self._how)


def refuse_comparison(how: str) -> Callable[[Method], Method]:
    """Refuse to compare a method with text; `how` is how it is called."""

    def decorate(function: Method) -> Method:
        vars(function)[HOW] = how
        return cast("Method", _Method(function, how))

    return decorate
