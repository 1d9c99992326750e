"""The token that a client sends: as it is, or in a file that is read again when it changes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from flowfabric.contract.errors import Misuse
from flowfabric.contract.secret_files import read_secret, stamp_of

TOKEN_VARIABLE: Final = "FLOWFABRIC_TOKEN"  # noqa: S105 -- the variable's name
TOKEN_FILE_VARIABLE: Final = "FLOWFABRIC_TOKEN_FILE"  # noqa: S105 -- the variable's name


def find_token(environ: Mapping[str, str] = os.environ) -> str | Path | None:
    """Return the token that the environment gives, or the file that holds it.

    Raises: Misuse when it gives both.
    """
    token, file = environ.get(TOKEN_VARIABLE), environ.get(TOKEN_FILE_VARIABLE)
    if token and file:
        raise Misuse(f"{TOKEN_VARIABLE} and {TOKEN_FILE_VARIABLE} both give the token: unset one of the two")
    return token or (Path(file) if file else None)


class Token:
    """Says who the client is, now."""

    def __init__(self, given: str | Path) -> None:
        """Read the token. Raises: Misuse when it, or its file, cannot be used."""
        self._file: Final = given.absolute() if isinstance(given, Path) else None
        self._seen = stamp_of(self._file) if self._file is not None else None
        self._header = _header(given if isinstance(given, str) else read_secret("token", given))

    @property
    def header(self) -> str:
        """The header's value. While the file cannot be used, the former token counts."""
        if self._file is not None and (seen := stamp_of(self._file)) != self._seen:
            try:
                self._header = _header(read_secret("token", self._file))
            except Misuse:
                return self._header
            self._seen = seen
        return self._header


def _header(token: str) -> str:
    if not (token and token.isascii() and token.isprintable()):
        raise Misuse("a token is printable ASCII and not empty")
    return f"Bearer {token}"
