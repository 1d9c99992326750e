"""The depth of JSON is counted, whatever its strings hold."""

from __future__ import annotations

import json
import random

import pytest

from flowfabric.contract.nesting import check_depth


def draw(chance: random.Random, depth: int) -> object:
    """Return a value with exactly so many levels."""
    text = "".join(chance.choices('[]{}"\\a', k=chance.randrange(6)))
    if depth == 0:
        return text
    parts = [draw(chance, depth - 1), draw(chance, chance.randrange(min(depth, 2)))]
    chance.shuffle(parts)
    return parts if chance.random() < 0.5 else {text: parts[0], f"{text}\\": parts[1]}


@pytest.mark.parametrize("depth", range(1, 9))
def test_the_limit_is_exact(depth: int) -> None:
    chance = random.Random(depth)
    for _ in range(100):
        data = json.dumps(draw(chance, depth)).encode()
        check_depth(data, depth)
        with pytest.raises(RecursionError):
            check_depth(data, depth - 1)
