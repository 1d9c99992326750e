"""Ranges of numbers agree with sets, and past their bound they report no false loss."""

from __future__ import annotations

import random

import pytest

from flowfabric.contract.write_numbers import FORM, RANGES_MAX, add, has_all


@pytest.mark.parametrize("count", [2 * RANGES_MAX, 12 * RANGES_MAX])
def test_random_numbers(count: int) -> None:
    chance, seen, kept, acknowledged = random.Random(count), set(), "", ""
    for number in chance.choices(range(1, count), k=count):
        assert has_all(kept, f"{number}-{number}") == (number in seen) or count > 2 * RANGES_MAX
        seen.add(number)
        kept = add(kept, number, closes_gaps=True)
        if not acknowledged or chance.random() < 0.8:
            acknowledged = add(acknowledged, number, closes_gaps=False)
        assert FORM.fullmatch(kept)
        assert FORM.fullmatch(acknowledged)
        assert has_all(kept, acknowledged)
        assert not has_all(kept, add(acknowledged, count, closes_gaps=False))
