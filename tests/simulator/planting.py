"""Planting a fault in the product, to see whether the simulator finds it. The faults are in `planted.toml`.

A fault replaces a piece of source that occurs once in the product, in whichever file. The changed functions get their
new code in place, in the process of one simulation.
"""

from __future__ import annotations

import functools
import gc
import math
import re
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType

import msgspec

import flowfabric
from tests.simulator import scenarios


class Fault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    old: str
    new: str
    """With as many lines as `old`."""
    needs: tuple[str, ...] = ()
    """Patterns for the JSON of a scenario. Seeds with more matches are tried first."""


FAULTS = msgspec.toml.decode(Path(__file__).with_name("planted.toml").read_bytes(), type=dict[str, Fault])


@functools.cache
def _sources() -> dict[str, str]:
    return {str(path): path.read_text("utf-8") for path in Path(flowfabric.__file__).parent.rglob("*.py")}


def problem_of(name: str) -> str | None:
    """Return why a fault cannot be planted in today's source."""
    fault = FAULTS[name]
    count = sum(source.count(fault.old) for source in _sources().values())
    if count != 1:
        return f"its old text occurs {count} times"
    return None if fault.old.count("\n") == fault.new.count("\n") else "it changes the number of lines"


def seeds_for(name: str, count: int) -> list[str]:
    """Return the seeds from 1 to `count`, the most promising first."""

    def matches(seed: str) -> int:
        text = msgspec.json.encode(scenarios.draw(seed)).decode()
        return math.prod(len(re.findall(each, text)) for each in FAULTS[name].needs)

    return sorted(map(str, range(1, count + 1)), key=matches, reverse=True)


def plant(name: str) -> None:
    fault = FAULTS[name]
    ((path, source),) = ((path, source) for path, source in _sources().items() if fault.old in source)
    before, after = (compile(text, path, "exec") for text in (source, source.replace(fault.old, fault.new)))
    changed = {
        (code.co_qualname, code.co_firstlineno): code for code in set(_codes(after)) - set(_codes(before))
    }
    functions = [
        (each, code)
        for each in gc.get_objects()
        if type(each) is FunctionType
        and each.__code__.co_filename == path
        and (code := changed.get((each.__code__.co_qualname, each.__code__.co_firstlineno)))
    ]
    assert functions, f"the fault {name} changes no function that is imported"
    for function, code in functions:
        function.__code__ = code


def _codes(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes(constant)
