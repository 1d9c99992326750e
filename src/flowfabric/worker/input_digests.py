"""Digests of arbitrary objects that are the same in each process: without addresses, and the order of sets."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Set as AbstractSet
from dataclasses import fields, is_dataclass
from itertools import count
from typing import Any, Final, cast

from flowfabric.client.models import as_model

OBJECTS_MAX: Final = 50_000
"""More would hold up the worker's event loop."""
SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")


def digest_input(value: object, essence_of: Callable[[Any], Any] = lambda each: each) -> str:
    """Return a digest, or an empty one for a value that is too large or has a cycle.

    `essence_of` replaces each object that has fields which differ from start to start.
    """
    seen = count()

    def describe(each: Any) -> str:
        if next(seen) >= OBJECTS_MAX:
            raise OverflowError
        # A long conversation is described for each of its nodes, so the usual types come first.
        if (kind := type(cast("object", each))) in SCALARS:
            return repr(each)
        if kind is list or kind is tuple:
            return f"[{','.join(map(describe, each))}]"
        if kind is dict:
            return f"[{','.join(sorted(map(describe, each.items())))}]"
        if isinstance(each, str | bytes):
            return repr(each)
        if (parts := _parts_of(essence_of(each))) is None:
            return _ADDRESS.sub("", repr(each))
        texts = map(describe, parts)
        return f"[{','.join(sorted(texts) if isinstance(parts, AbstractSet) else texts)}]"

    try:
        return hashlib.sha256(describe(value).encode(errors="surrogatepass")).hexdigest()[:16]
    except Exception:  # `repr` is the application's code
        return ""


def _parts_of(value: object) -> Any:
    if as_model(type(value)) is not None:
        return vars(value).items()
    if is_dataclass(value) and not isinstance(value, type):
        return [getattr(value, field.name) for field in fields(value)]
    if isinstance(value, dict):
        return cast("dict[Any, Any]", value).items()
    return cast("Any", value) if isinstance(value, list | tuple | AbstractSet) else None
