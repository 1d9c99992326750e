"""Settings of payloads, from the environment: the same for clients, workers, servers and the command line."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse

if TYPE_CHECKING:
    from flowfabric.contract.backend import Stores
    from flowfabric.contract.payloads import Payload
    from flowfabric.payloads.codec import PayloadCodec
    from flowfabric.payloads.large import LargeValues
    from flowfabric.payloads.storage import Storage

PLACE: Final = "FLOWFABRIC_PAYLOADS"
FROM: Final = "FLOWFABRIC_PAYLOADS_FROM"
FROM_BYTES_DEFAULT: Final = 128 * 1024
KEYS: Final = "FLOWFABRIC_PAYLOAD_KEYS"
READABLE: Final = "FLOWFABRIC_PAYLOADS_READABLE"
SEALED_OVERHEAD_BYTES: Final = 4 * 1024

AnyStores = TypeVar("AnyStores", bound="Stores")


def payload_codec(environ: Mapping[str, str] = os.environ) -> PayloadCodec | None:
    """Return the codec that the environment asks for, the same one each time; None when it asks for none.

    Raises: `Misuse` for settings that cannot work.
    """
    return _codec(*(environ.get(name, "").strip() for name in (PLACE, FROM, KEYS, READABLE)))


def with_codec(stores: AnyStores) -> AnyStores:
    """Return stores behind the codec that the environment asks for; the same ones when it asks for none.

    Raises: `Misuse` for settings that cannot work.
    """
    codec = payload_codec()
    if codec is None:
        return stores
    from flowfabric.payloads.stores import behind  # noqa: PLC0415 -- others do without it

    return behind(codec, stores)


def without_codec(stores: Stores) -> Stores:
    """Return the stores behind a codec, for messages without values of users: everybody may read them."""
    if payload_codec() is None:
        return stores
    from flowfabric.payloads.stores import CodecStores  # noqa: PLC0415 -- others do without it

    return stores.inner if isinstance(stores, CodecStores) else stores


@lru_cache(maxsize=8)
def _codec(place: str, from_bytes: str, path: str, readable: str) -> PayloadCodec | None:
    if not place and not path:
        return None
    from flowfabric.payloads.codec import PayloadCodec  # noqa: PLC0415 -- others do without it
    from flowfabric.payloads.keys import Keys  # noqa: PLC0415
    from flowfabric.payloads.large import LargeValues  # noqa: PLC0415

    if from_bytes and not (
        from_bytes.isascii() and from_bytes.isdecimal() and int(from_bytes) <= limits.PAYLOAD_BYTES_MAX
    ):
        raise Misuse(f"{FROM} is a number of bytes up to {limits.PAYLOAD_BYTES_MAX}, not {from_bytes[:40]!r}")
    keys = Keys(Path(path)) if path else None
    return PayloadCodec(
        large=LargeValues(_storage(place), keys) if place else None,
        from_bytes=int(from_bytes) if from_bytes else FROM_BYTES_DEFAULT,
        keys=keys,
        readable=[name.strip() for name in readable.split(",") if name.strip()],
    )


def _storage(place: str) -> Storage:
    if "://" in place:
        from flowfabric.payloads.bucket import Bucket  # noqa: PLC0415 -- others do without it

        return Bucket(place)
    from flowfabric.payloads.folder import Folder  # noqa: PLC0415

    return Folder(Path(place).expanduser())


def large_values() -> LargeValues:
    """Return where the environment has large values kept. Raises: `Misuse` when it does not say."""
    codec = payload_codec()
    if codec is None or codec.large is None:
        raise Misuse(f"this program does not know where large payloads are kept: set {PLACE}")
    return codec.large


def exceeded_limit(payload: Payload) -> int | None:
    """Return the size limit of this process, if a result of a task or step is above it."""
    if len(payload.data) <= limits.PAYLOAD_BYTES_MAX // 2:  # below every limit, and the environment is slow
        return None
    bytes_max = _bytes_max(limits.PAYLOAD_BYTES_MAX, limits.LARGE_BYTES_MAX)
    return bytes_max if len(payload.data) > bytes_max else None


def remedy_for_size() -> str:
    """Return the advice for a result that is too large."""
    if os.environ.get(PLACE, "").strip():
        return "return a flowfabric.File"
    return f"set {PLACE}, or store it elsewhere and return where"


def frame_bytes_max() -> int:
    """Return how large frames may be that this process writes."""
    return _bytes_max(limits.FRAME_BYTES_MAX, limits.FRAME_BYTES_MAX)


def _bytes_max(in_store: int, outside: int) -> int:
    if os.environ.get(PLACE, "").strip():
        return outside
    # Encrypted values are longer.
    return (in_store - SEALED_OVERHEAD_BYTES) * 3 // 4 if os.environ.get(KEYS, "").strip() else in_store
