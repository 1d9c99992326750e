"""Text as editors, shells and Windows save it: UTF-8 or UTF-16, with or without a byte-order mark.

Whatever reads a file that people write passes its bytes through here. Legacy code pages are refused, never guessed.
"""

from __future__ import annotations

import json


def as_utf8(data: bytes) -> bytes:
    """Return saved text as UTF-8 without a byte-order mark.

    Without a mark UTF-16 is known by its zero bytes, so the text has to begin with an ASCII character, as JSON and
    tokens do.

    Raises: `UnicodeDecodeError` when it is neither UTF-8 nor UTF-16.
    """
    return data.decode(json.detect_encoding(data)).encode()


def as_continuation(text: str, saved: bytes) -> bytes:
    """Encode text for the end of a saved file: in the file's encoding and byte order, without a mark."""
    encoding = json.detect_encoding(saved).removesuffix("-sig")
    if encoding in ("utf-16", "utf-32"):
        encoding += "-le" if saved.startswith(b"\xff\xfe") else "-be"
    return text.encode(encoding)
