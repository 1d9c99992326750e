"""Lengths of time as people give them: seconds, a `timedelta`, or text such as `"30s"`, `"1h30m"`, `"500ms"`."""

from __future__ import annotations

import math
from datetime import datetime, timedelta

from flowfabric.contract import limits
from flowfabric.contract.durations import text_ms
from flowfabric.contract.errors import Misuse

Duration = float | int | str | timedelta
"""A length of time: seconds, a `timedelta`, or text such as "30s", "1h30m", "500ms"."""


def milliseconds(value: Duration, field: str) -> int:
    """Return a length of time in whole milliseconds. Numbers are seconds.

    Raises: `Misuse` for text without a unit, negative, not finite, or longer than ten years.
    """
    if isinstance(value, timedelta):
        length = value / timedelta(milliseconds=1)
    elif isinstance(value, str):
        length = _parse(value, field)
    elif isinstance(value, int | float):  # pyright: ignore[reportUnnecessaryIsInstance] -- not all check types
        length = float(value) * 1_000
    else:
        raise Misuse(
            f'{field} is a length of time: seconds, a timedelta, or text such as "30s", not {value!r}',
            field=field,
        )
    if not math.isfinite(length) or not 0 <= length <= limits.DURATION_MAX_MS:
        raise Misuse(f"{field} is a length of time from 0 to ten years, not {value!r}", field=field)
    return round(length)


def format_duration(value: Duration | None) -> str:
    """Return a length of time as it was given, for a message. A number gets its unit."""
    return f"{value:g} s" if isinstance(value, int | float) else str(value)


def _parse(text: str, field: str) -> float:
    length = text_ms(text)
    if length is None:
        raise Misuse(
            f'{field}={text!r} is not a length of time: write it with its unit, such as "30s", "5m", "1h30m", "500ms"',
            field=field,
        )
    return length


def instant_ms(value: datetime, field: str) -> int:
    """Return a point in time as milliseconds since the epoch.

    Raises: `Misuse` for anything but a datetime with a time zone.
    """
    if not hasattr(value, "timestamp"):
        raise Misuse(f"{field} is a datetime with a time zone, not {value!r}", field=field)
    if value.tzinfo is None:
        raise Misuse(
            f"{field} has no time zone: use datetime.now(timezone.utc) or .astimezone()", field=field
        )
    return max(0, round(value.timestamp() * 1_000))
