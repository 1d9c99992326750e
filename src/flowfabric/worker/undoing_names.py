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

Newer = Mapping[str, Undoable]
"""The later deeds of the same name, by the names of their steps, the last one first."""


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
        counts = self._counts = Counter(deed.name for deed in deeds)
        self._several: Final = {
            deed.name for deed in deeds if counts[deed.name] > 1 and deed.call not in ("", deed.name)
        }
        """The names with several functions. The same registration from several attempts counts as one."""
        self._former_counts: Final = defaultdict[str, set[int]](set)
        for among in filter(None, (record.among for record in undone.values())):
            self._former_counts[among.name].add(among.functions)

    def find_steps(self, own: Journal) -> Iterator[UndoingStep]:
        """Yield the steps, the last deed first, except the ones that another undoing has under the same name."""
        names, later = CallNames(()), defaultdict[str, dict[str, Undoable]](dict)
        for deed in reversed(self._deeds):
            name, newer = names.take(deed.name), later[deed.name]
            aliases = [each + name.removeprefix(deed.name) for each in (deed.name, *deed.formerly)]
            # A deploy may have renamed it since an earlier start of this undoing.
            name = next((each for each in aliases if own.had(each) and each not in self._counts), name)
            records = filter(None, map(self._undone.get, aliases))
            former = max(records, key=lambda each: each.at_ms, default=None)
            if not self._is_record_of(former, len(newer) + 1, deed, newer):
                yield UndoingStep(deed, name, self._result_of(deed), self._has_moved(deed, newer))
            newer[name] = deed

    def _result_of(self, deed: Undoable) -> int | OneOfSeveral:
        if deed.name in self._several:
            return OneOfSeveral(self._attempt_index, deed.name, self._counts[deed.name])
        return self._attempt_index

    def _is_record_of(self, record: UndoRecord | None, number: int, deed: Undoable, newer: Newer) -> bool:
        """Say whether the record under a number stands for a deed."""
        if record is None or not deed.is_covered_by(record, self._attempt_index):
            return False
        if record.among is not None:  # the older functions have stayed
            return record.among.functions - number == self._count_older(deed, newer)
        if deed.name in self._several:  # earlier versions have stored no count
            return True
        return sum(each.is_covered_by(record, self._attempt_index) for each in newer.values()) == number - 1

    def _has_moved(self, deed: Undoable, newer: Newer) -> bool:
        for count in self._former_counts[deed.name]:
            number = count - self._count_older(deed, newer)
            record = self._undone.get(with_number(deed.name, number))
            if record is not None and record.among and self._is_record_of(record, number, deed, newer):
                return True
        records = enumerate(map(self._undone.get, () if deed.name in self._several else newer), 1)
        return any(self._is_record_of(record, number, deed, newer) for number, record in records)

    def _count_older(self, deed: Undoable, newer: Newer) -> int:
        return self._counts[deed.name] - len(newer) - 1
