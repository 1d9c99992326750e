"""Instants by the clock: a cron expression in a time zone, or an interval.

Where clocks are changed, it is as in Debian's cron: what is planned for a time of day happens once a day, right after
the gap if that time is left out; what runs every so many minutes or hours goes on as time does. What must stay true:
an instant follows from the expression and the zone alone, wherever and from when on it is looked for.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache
from itertools import islice, takewhile
from pathlib import Path
from typing import Final, Protocol
from zoneinfo import TZPATH, ZoneInfo, available_timezones

import msgspec
from cronsim import CronSim, CronSimError

from flowfabric.contract import ids, limits
from flowfabric.contract.durations import text_ms
from flowfabric.contract.errors import InvalidInput

MACROS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_FIELDS: Final = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day-of-month": "1 to 31, or L for the last",
    "month": "1 to 12, or JAN to DEC",
    "day-of-week": "0 to 7, or SUN to SAT",
}
_EVERY: Final = re.compile(r"(?:@?every\s+)(.+)")
_WORD: Final = re.compile(r"[a-z]{4,}")
_MONTHS: Final = "january february march april may june july august september october november december"
_DAYS: Final = "sunday monday tuesday wednesday thursday friday saturday"
_NAMES: Final = (*_MONTHS.split(), *_DAYS.split())
_LAST_SUNDAY: Final = re.compile(r"-sun\b")
_ONLY_SUNDAY: Final = re.compile(r"\bsun-(?:sun|7)\b|\b[07]-sun\b")
LOCAL: Final = "localtime"
"""The machine's zone on some systems. Others lack the name, or have another zone."""
_DATABASE: Final = "zoneinfo"
_LOOK_AHEAD_MS: Final = 60_000 * limits.SCHEDULE_CATCH_UP_MAX


class Timetable(Protocol):
    """When something is due."""

    def after(self, at_ms: int) -> Iterator[int]:
        """Yield the instants after this one, in order."""
        ...

    def latest(self, after_ms: int, until_ms: int, most: int) -> list[int]:
        """Return the last instants after one and up to another, in order."""
        ...


class Every(msgspec.Struct, frozen=True):
    """Each time that so much has passed since 1970: `15m` is at :00, :15, :30 and :45."""

    interval_ms: int

    def after(self, at_ms: int) -> Iterator[int]:
        """Yield the instants after this one, in order."""
        while at_ms < limits.TIMESTAMP_MAX_MS:
            at_ms = (at_ms // self.interval_ms + 1) * self.interval_ms
            yield at_ms

    def latest(self, after_ms: int, until_ms: int, most: int) -> list[int]:
        """Return the last instants after one and up to another, in order."""
        last = until_ms // self.interval_ms
        first = max(after_ms // self.interval_ms, last - most) + 1
        return [number * self.interval_ms for number in range(first, last + 1)]


class Cron(msgspec.Struct, frozen=True):
    """A cron expression of five fields, in a time zone."""

    fields: str
    zone: ZoneInfo

    def after(self, at_ms: int) -> Iterator[int]:
        """Yield the instants after this one, in order."""
        # An hour that is there twice may bring what has been, and the end of a gap several times of day at once.
        try:
            for found in CronSim(self.fields, datetime.fromtimestamp(at_ms / 1_000, self.zone)):
                found_ms = int(found.timestamp()) * 1_000
                if found_ms > at_ms:
                    yield (at_ms := found_ms)
        except (OverflowError, ValueError):
            return  # time ends with the year 9999

    def latest(self, after_ms: int, until_ms: int, most: int) -> list[int]:
        """Return the last instants after one and up to another, in order."""
        first = list(islice(takewhile(lambda at_ms: at_ms <= until_ms, self.after(after_ms)), most + 1))
        if len(first) <= most:
            return first
        back_ms = _LOOK_AHEAD_MS
        while True:
            start_ms = max(after_ms, until_ms - back_ms)
            found = list(takewhile(lambda at_ms: at_ms <= until_ms, self.after(start_ms)))
            if len(found) >= most or start_ms == after_ms:
                return found[-most:]
            back_ms *= 4


@lru_cache(maxsize=1_024)
def timetable(expression: str, timezone: str) -> Timetable:
    """Read an expression as people write it: cron, `@daily`, or an interval such as `15m` or `every 15m`.

    Refuses: `invalid_input`, naming what is wrong.
    """
    zone = time_zone(timezone)
    text = " ".join(expression.lower().split())
    if not text:
        raise _wrong(expression, 'it is empty: write a cron expression such as "0 6 * * *", or "15m"')
    every = _EVERY.fullmatch(text)
    length_ms = text_ms(every[1] if every is not None else text)
    if length_ms is not None:
        if not limits.SCHEDULE_INTERVAL_MIN_MS <= length_ms <= limits.DURATION_MAX_MS:
            raise _wrong(expression, "an interval is one second to ten years")
        return Every(round(length_ms))
    if every is not None:
        raise _wrong(
            expression, f'"{ids.clip(every[1])}" is not a length of time such as "30s", "15m", "1h30m"'
        )
    if text.startswith("@"):
        if text not in MACROS:
            raise _wrong(expression, f"there are only {', '.join(MACROS)} and @every")
        text = MACROS[text]
    fields = _LAST_SUNDAY.sub("-7", _ONLY_SUNDAY.sub("0-0", _WORD.sub(_shorten_name, text)))
    _check(expression, fields)
    cron = Cron(fields, zone)
    if next(cron.after(0), None) is None:
        raise _wrong(expression, "no such day comes within fifty years")
    return cron


def time_zone(name: str) -> ZoneInfo:
    """Return a time zone by its name in the IANA database; the case of letters does not matter.

    Refuses: `invalid_input`.
    """
    text = named_zone(name).strip().replace(" ", "_")
    try:
        return ZoneInfo(text)
    except (KeyError, ValueError, OSError):
        pass
    known = {each.lower(): each for each in available_timezones()}
    if text.lower() in known:
        return ZoneInfo(known[text.lower()])
    cities = {each.rpartition("/")[2]: each for each in known}
    near = difflib.get_close_matches(text.lower(), known, n=1, cutoff=0.75)
    near = near or [
        cities[each] for each in difflib.get_close_matches(text.lower(), cities, n=1, cutoff=0.75)
    ]
    meant = f"did you mean {known[near[0]]}?" if near else 'names are like "Europe/Berlin" or "UTC"'
    raise InvalidInput(f"there is no time zone {ids.clip(name)!r}: {meant}", field="timezone")


def named_zone(name: str) -> str:
    """Return the name by which every machine knows a time zone: that of this machine's own one for `localtime`."""
    return _own_zone() or name if name.strip().lower() == LOCAL else name


@lru_cache(maxsize=1)
def _own_zone() -> str | None:
    """Return the name of this machine's time zone: TZ, or where /etc/localtime leads, or what it is a copy of."""
    file = Path(os.environ.get("TZ", "").removeprefix(":") or "/etc/localtime")
    parts = file.resolve().parts if file.is_absolute() else (_DATABASE, *file.parts)
    name = "/".join(parts[parts.index(_DATABASE) + 1 :]) if _DATABASE in parts else ""
    if name in available_timezones():
        return name
    try:
        rules = file.read_bytes()
        copied = (
            each for each in sorted(available_timezones()) for folder in TZPATH if _is(folder, each, rules)
        )
        return next(copied, None)
    except OSError:
        return None


def _is(folder: str, name: str, rules: bytes) -> bool:
    file = Path(folder, name)
    return file.is_file() and file.read_bytes() == rules


def _shorten_name(word: re.Match[str]) -> str:
    """Give a month or weekday the three letters that cron knows it by."""
    return word[0][:3] if any(name.startswith(word[0]) for name in _NAMES) else word[0]


def _check(expression: str, fields: str) -> None:
    """Refuse what is no cron expression, naming the field that is none."""
    given = fields.split()
    if len(given) == len(_FIELDS) + 1:
        raise _wrong(expression, 'it has 6 fields: for seconds, write an interval such as "30s"')
    if len(given) != len(_FIELDS):
        raise _wrong(
            expression,
            f"a cron expression has 5 fields, minute, hour, day, month and weekday, and this has {len(given)}",
        )
    try:
        CronSim(fields, datetime(2000, 1, 1))
    except (CronSimError, ValueError, AssertionError) as error:
        name = str(error).removeprefix("Bad ")
        if name not in _FIELDS:
            raise _wrong(expression, "it is no cron expression") from error
        field = given[list(_FIELDS).index(name)]
        if name == "day-of-month" and field.isdigit() and 1 <= int(field) <= 31:
            raise _wrong(expression, f"there is no {field}. in these months") from error
        raise _wrong(expression, f'"{ids.clip(field)}" is no {name}, which is {_FIELDS[name]}') from error


def _wrong(expression: str, reason: str) -> InvalidInput:
    return InvalidInput(f"{ids.clip(expression)!r} is no schedule: {reason}", field="expression")
