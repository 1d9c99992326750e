"""Places in a JSON document that results go to: JSON pointers, such as `/parts/0`; other text is the whole document."""

from __future__ import annotations

from typing import Any, cast

from flowfabric.contract.errors import InvalidInput


def place_value(document: Any, into: str, value: object) -> Any:
    """Return the document with a value where the pointer says; its containers are changed.

    Refuses: `invalid_input` when the document has no such place.
    """
    if not into.startswith("/"):
        return value
    *path, last = [part.replace("~1", "/").replace("~0", "~") for part in into[1:].split("/")]
    document = document if document is not None else {}
    place: Any = document
    try:
        for part in path:
            place = cast("Any", place[int(part)] if isinstance(place, list) else place[part])
        if isinstance(place, list):
            cast("list[Any]", place)[int(last)] = value
        else:
            place[last] = value
    except (LookupError, ValueError, TypeError):
        raise InvalidInput(
            f"a result is to go to {into}, which the input does not have: give the input null there",
            field=into,
        ) from None
    return document
