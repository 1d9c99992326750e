"""Refusals of arguments that are easily taken for the right ones. Each message shows the right call."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from flowfabric.contract import ids
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import ExecutionId


def check_stores(stores: object, taker: str, instead: str) -> None:
    """Refuse a URL or a client in the place of stores. The message names only its type: a URL may hold a password."""
    if not hasattr(stores, "execution"):
        raise Misuse(
            f"{taker} takes stores, not {type(stores).__name__}: "
            f"`async with flowfabric.connect(url) as ff:`, then {instead}"
        )


def run_id(value: object) -> ExecutionId:
    """Return the argument of a client's method as an id. Refuses: `invalid_input` for other text."""
    if not isinstance(value, str):
        instead = (
            "`submit(task, ...)` starts a task"
            if hasattr(value, "encode_arguments")
            else "that is the text of `run.id`"
        )
        raise Misuse(f"this takes the id of a run, not {type(value).__name__}: {instead}")
    ids.parse_execution_id(value)
    return ExecutionId(value)


def argument_sets(arguments: Iterable[Any]) -> list[Mapping[str, Any]]:
    """Return the arguments of many runs. `dict` would take a pair of two-letter texts for two named arguments."""
    found = list(arguments)
    for each in found:
        if not hasattr(each, "keys"):
            raise Misuse(
                f'each run takes a dict of its arguments, as in [{{"order": 1}}], not {type(each).__name__}'
            )
    return found


def idempotency_keys(keys: Iterable[Any] | None, count: int) -> list[str | None]:
    """Return a key or None for each of `count` runs."""
    if isinstance(keys, str):
        raise Misuse(f"keys takes a list with a key for each run, not one text: {keys!r}")
    found: list[Any] = [None] * count if keys is None else list(keys)
    if len(found) != count:
        raise Misuse(f"{len(found)} keys for {count} sets of arguments: give one each, or None for none")
    for key in found:
        if key is not None and not isinstance(key, str):
            raise Misuse(f'a key is text, as in f"order-{{number}}", not {key!r}')
    return found


def tags_of(tags: Any) -> dict[str, str]:
    """Return tags as a dict."""
    return _as_dict(tags, 'tags have names and values, as in tags={"shop.name": "north"}')


def amounts_of(amounts: Any, option: str) -> dict[str, int]:
    """Return the limits or the usage of a budget as a dict."""
    return _as_dict(amounts, f'{option} names each amount, as in {{"tokens": 100}}')


def _as_dict(value: Any, rule: str) -> dict[str, Any]:
    try:
        return dict(value or {})
    except (TypeError, ValueError):
        raise Misuse(f"{rule}, not {value!r}") from None
