"""The errors of an agent's steps. Agents handle them by type and by hidden marks, so each start must get the same."""

from __future__ import annotations

import inspect
from typing import Any, Final, NoReturn, cast

import msgspec
from pydantic_ai import exceptions
from pydantic_ai.exceptions import FallbackExceptionGroup, ModelAPIError, ModelHTTPError

from flowfabric.worker.raised import Raised, make, raised_by
from flowfabric.worker.step_records import StepFailed

_HTTP_FIELDS: Final = frozenset(inspect.signature(ModelHTTPError.for_category).parameters)
_MARK: Final = "_pydantic_ai_"
_GROUP: Final = "_flowfabric_group"


def keep_members(error: BaseException) -> None:
    """Put the errors of all fallback models into a field of their group. A step stores only such plain fields."""
    if isinstance(error, FallbackExceptionGroup):
        for each in error.exceptions:
            keep_members(each)
        members = [(type(each).__name__, raised_by(each)) for each in error.exceptions]
        vars(error)[_GROUP] = msgspec.json.encode((error.message, members)).decode()


def reraise(failed: StepFailed) -> NoReturn:
    """Raise the error of a step with its own type."""
    if not failed.raised.kind and (error := _make(failed.kind, failed.raised)) is not None:
        raise error from failed
    # A replay lacks these marks. With that of a broken stream, only the first start would not retry or fall back.
    fields = vars(failed.__cause__) if isinstance(failed.__cause__, ModelAPIError) else {}
    for name in [each for each in fields if each.startswith(_MARK) and each not in failed.raised.fields]:
        del fields[name]
    failed.reraise()


def _make(kind: str, raised: Raised) -> Exception | None:
    """Make an error again, if possible. HTTP errors of a category have a type that goes by the category's name."""
    fields = raised.read_fields()
    if _GROUP in fields:
        message, members = msgspec.json.decode(fields[_GROUP], type=tuple[str, list[tuple[str, Raised]]])
        made = [_make(*each) for each in members]
        return None if None in made else FallbackExceptionGroup(message, cast("list[Exception]", made))
    category: Any = getattr(exceptions, kind, object)
    if not raised.kind and "status_code" in fields and issubclass(category, ModelAPIError):
        return ModelHTTPError.for_category(
            cast("Any", category), **{name: value for name, value in fields.items() if name in _HTTP_FIELDS}
        )
    return make(raised)
