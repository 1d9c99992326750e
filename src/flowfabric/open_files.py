"""The process's limit of open files. Each connection takes one, and the usual limit is 1,024, on macOS 256."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

PLENTY: Final = 65_536
MACOS_MAX: Final = 10_240


def read_limit() -> int:
    """Return the soft limit."""
    if sys.platform == "win32":
        return PLENTY
    import resource  # noqa: PLC0415 -- Windows has none

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return PLENTY if soft < 0 else soft


def raise_limit() -> None:
    """Raise the soft limit, as far as the hard one allows."""
    for wanted in (PLENTY, MACOS_MAX):
        if read_limit() < wanted:
            import resource  # noqa: PLC0415 -- as above

            _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (hard if 0 <= hard < wanted else wanted, hard))
