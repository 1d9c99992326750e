"""The names of an undoing's steps, and the records of earlier undoings for them.

The functions of one name are numbered from the last. A rerun from a step adds later ones or drops them, so an earlier
undoing may have a function under another number.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from flowfabric.worker.call_names import CallNames, with_number
from flowfabric.worker.journal import Journal
from flowfabric.worker.undoing_plan import Undoable
from flowfabric.worker.undone import OneOfSeveral, UndoRecord


class UndoingStep(NamedTuple):
    """The step of an undoing for one deed."""

    deed: Undoable
    name: str
    result: int | OneOfSeveral
    is_undone: bool
    """Another undoing has it under another number. That record may be replaced, so this step stores its own."""


class UndoingNames:
    """The steps for some deeds. `attempt_index` is the last one of their run."""

    def __init__(
        self, deeds: Sequence[Undoable], undone: Mapping[str, UndoRecord], attempt_index: int
    ) -> None:
        self._deeds: Final = deeds
        self._undone: Final = undone
        self._attempt_index: Final = attempt_index
        self._counts: Final = Counter(deed.name for deed in deeds)
        self._loops: Final = {deed.name for deed in deeds if deed.call not in ("", deed.name)}
        self._former_counts: Final = defaultdict[str, set[int]](set)
        for among in filter(None, (record.among for record in undone.values())):
            self._former_counts[among.name].add(among.functions)

    def find_steps(self, own: Journal) -> Iterator[UndoingStep]:
        """Yield the steps, the last deed first, except the ones that another undoing has under the same name."""
        names, older = CallNames(()), self._counts.copy()
        for deed in reversed(self._deeds):
            name, count = names.take(deed.name), self._counts[deed.name]
            older[deed.name] -= 1
            aliases = [each + name.removeprefix(deed.name) for each in (deed.name, *deed.formerly)]
            # A deploy may have renamed it since an earlier start of this undoing.
            name = next((each for each in aliases if own.had(each) and each not in self._counts), name)
            records = filter(None, map(self._undone.get, aliases))
            former = max(records, key=lambda each: each.at_ms, default=None)
            is_same = former is None or former.among is None or former.among.functions == count
            if not (is_same and deed.is_covered_by(former, self._attempt_index)):
                yield UndoingStep(deed, name, self._result_of(deed), self._has_moved(deed, older[deed.name]))

    def _result_of(self, deed: Undoable) -> int | OneOfSeveral:
        if deed.call and (count := self._counts[deed.name]) > 1:
            return OneOfSeveral(self._attempt_index, deed.name, count, deed.name in self._loops)
        return self._attempt_index

    def _has_moved(self, deed: Undoable, older: int) -> bool:
        """Say whether an undoing with more or fewer functions has run this one. The older ones have stayed."""
        for count in self._former_counts[deed.name]:
            record = self._undone.get(with_number(deed.name, count - older))
            among = record.among if record is not None else None
            is_of_then = among is not None and (among.name, among.functions) == (deed.name, count)
            if is_of_then and deed.is_covered_by(record, self._attempt_index):
                return True
        return False
