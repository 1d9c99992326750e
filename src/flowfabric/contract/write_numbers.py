"""The numbers of a lease's writes, as ascending ranges in a text: `1-5,7-7`.

A write that is refused or unanswered leaves a gap. Past `RANGES_MAX`, a holder drops its oldest range and the store
closes its oldest gap. Either may hide the loss of an old write, and neither reports a false one.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

RANGES_MAX: Final = 32
NUMBER_MAX: Final = 999_999_999
FORM: Final = re.compile(rf"\d{{1,9}}-\d{{1,9}}(,\d{{1,9}}-\d{{1,9}}){{0,{RANGES_MAX - 1}}}", re.ASCII)
KEPT: Final = "kept_writes"
"""The detail of `stale_lease` with the writes that the store has, if it lacks one of the fence's `after`."""


@lru_cache(maxsize=256)  # most leases go through the same texts
def add(numbers: str, number: int, *, closes_gaps: bool) -> str:
    """Return the numbers with one more."""
    merged: list[list[int]] = []
    for first, last in sorted([*_parse(numbers), (number, number)]):
        if merged and first <= merged[-1][1] + 1:
            merged[-1][1] = max(merged[-1][1], last)
        else:
            merged.append([first, last])
    if len(merged) > RANGES_MAX and closes_gaps:
        merged[1][0] = merged[0][0]
    return ",".join(f"{first}-{last}" for first, last in merged[-RANGES_MAX:])


def has_all(numbers: str, wanted: str) -> bool:
    """Say whether the wanted numbers are among the others."""
    if numbers == wanted:
        return True
    ranges = _parse(numbers)
    return all(any(low <= first and last <= high for low, high in ranges) for first, last in _parse(wanted))


def _parse(numbers: str) -> list[tuple[int, int]]:
    ranges = (each.partition("-") for each in numbers.split(",") if each)
    return [(int(first), int(last)) for first, _, last in ranges]
