"""The output of commands: tables on a terminal, plain aligned lines elsewhere, JSON with `--json`.

Standard output carries results, standard error everything else. With `--json` standard output is one JSON document,
or one a line for commands that follow something. Colours only on terminals, and never when NO_COLOR is set.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import IO, TYPE_CHECKING, Any, Final, cast

from flowfabric.contract.limits import LET_IN_UNTIL_MS
from flowfabric.telemetry.printable import printable

if TYPE_CHECKING:
    from flowfabric.contract.execution_records import Progress

_ANSI: Final = {
    "bold": "1",
    "bold red": "1;31",
    "bold green": "1;32",
    "dim": "2",
    "green": "32",
    "yellow": "33",
}
WHOLE_WIDTH: Final = 9
"""Cells up to this width, such as ids and states, are not broken: on a narrow terminal lines go on in the next one."""
JSON_TYPE: Final = "application/json"
BINARY_SHOWN: Final = "<{size} bytes of {content_type}>"
EXCERPT_MAX: Final = 1_000
"""An excerpt has at most so many characters, ..."""
TEXT_MAX: Final = 100
"""... and in a longer payload each text at most so many ..."""
ITEMS_MAX: Final = 5
"""... and each list so many items."""


class _Status:
    is_shown = False


def is_plain(stream: IO[str]) -> bool:
    """Say whether a stream gets no colours and no tables: it is no terminal, or NO_COLOR or a dumb terminal says so."""
    return not stream.isatty() or bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM") == "dumb"


def apply_style(text: str, style: str, stream: IO[str] | None = None) -> str:
    """Return text in a style for a stream (standard error by default), unchanged where there are no colours."""
    if is_plain(stream if stream is not None else sys.stderr):
        return text
    return f"\x1b[{_ANSI[style]}m{text}\x1b[0m"


def note(text: str) -> None:
    """Tell the person at the terminal something that is not the result."""
    clear_status()
    print(text, file=sys.stderr, flush=True)


def line(text: str) -> None:
    """Write one line of the result."""
    clear_status()
    print(text, flush=True)


def status_stays() -> bool:
    """Say whether `status` writes lines that stay, because there is no terminal that could take them back."""
    return is_plain(sys.stderr)


def status(text: str) -> None:
    """Show how things stand, on a terminal in a line that the next output replaces."""
    text = " ".join(printable(text).split())
    if status_stays():
        note(text)
        return
    from rich.cells import cell_len, set_cell_size

    room = shutil.get_terminal_size().columns - 1
    clear_status()
    sys.stderr.write(set_cell_size(text, min(cell_len(text), room)))
    sys.stderr.flush()
    _Status.is_shown = True


def clear_status() -> None:
    """Take the status back, if one is shown."""
    if _Status.is_shown:
        _Status.is_shown = False
        sys.stderr.write("\r\x1b[2K")
        sys.stderr.flush()


def progress_text(progress: Progress) -> str:
    """Put a task's progress into one line."""
    parts = [
        f"{round(progress.percent, 1):g} %" if progress.percent is not None else "",
        progress.message or "",
    ]
    return "  ".join(part for part in parts if part)


def document(value: Any, *, pretty: bool = False) -> None:
    """Write one JSON document; bytes are written as the JSON text they are."""
    import msgspec

    data = value if isinstance(value, bytes) else msgspec.json.encode(value)
    if pretty:
        from flowfabric.contract.nesting import indented

        data = indented(data)
    _write(data + b"\n")


def payload(data: bytes, content_type: str) -> None:
    """Write a payload as it is, with a line end behind JSON and text; to a terminal only what it can show."""
    if sys.stdout.isatty():
        line(printable(_text_of(data, content_type)))
        return
    _write(data + b"\n" if _is_text(content_type) and not data.endswith(b"\n") else data)


def _write(data: bytes) -> None:
    """With PYTHONUNBUFFERED, a write to a full disk or a closing pipe takes a part, and only the next one fails."""
    sys.stdout.flush()
    while data:
        data = data[sys.stdout.buffer.write(data) :]
    sys.stdout.buffer.flush()


def excerpt(data: bytes, content_type: str, whole: str) -> str:
    """Show a payload in a few lines; of a longer one the outline, and `whole`, the command that writes all of it."""
    text = _text_of(data, content_type)
    if len(text) <= EXCERPT_MAX:
        return text
    import msgspec

    if content_type.startswith(JSON_TYPE):
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            text = msgspec.json.encode(_abridge(msgspec.json.decode(data))).decode()
    more = "" if len(text) <= EXCERPT_MAX else "..."
    return f"{text[:EXCERPT_MAX]}{more}\n(shortened from {len(data):,} bytes: `{whole}` writes all of it)"


def _abridge(value: Any) -> Any:
    """Shorten the texts and lists inside a value, so that its outline remains."""
    if isinstance(value, str) and len(value) > TEXT_MAX:
        return f"{value[:TEXT_MAX]}... {len(value) - TEXT_MAX:,} more"
    if isinstance(value, list):
        items = cast("list[Any]", value)
        more = [f"... {len(items) - ITEMS_MAX:,} more"] if len(items) > ITEMS_MAX else []
        return [*map(_abridge, items[:ITEMS_MAX]), *more]
    if isinstance(value, dict):
        return {key: _abridge(item) for key, item in cast("dict[str, Any]", value).items()}
    return value


def table(columns: Sequence[str], rows: Sequence[Sequence[str]], *, empty: str) -> None:
    """Write rows under their columns; without rows, say `empty` to the person at the terminal."""
    if not rows:
        note(empty)
        return
    cells = [[printable(cell) for cell in row] for row in rows]
    if is_plain(sys.stdout):
        _write_aligned([list(columns), *cells])
        return
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    shown = Table(box=None, header_style="bold", pad_edge=False)
    for column in columns:
        shown.add_column(column, overflow="fold")
    for row in cells:
        shown.add_row(*(Text(cell, style=STYLES.get(cell, "")) for cell in row))
    widths = [max(len(row[index]) for row in (columns, *cells)) for index in range(len(columns))]
    least = sum(min(width, WHOLE_WIDTH) + 2 for width in widths)
    console = Console()
    console.width = max(console.width, least)
    console.print(shown)


STYLES: Final = {
    "completed": "green",
    "active": "cyan",
    "failed": "red",
    "expired": "red",
    "cancelled": "yellow",
    "delayed": "yellow",
    "paused": "yellow",
    "draining": "yellow",
    "disabled": "red",
    "lapsed": "red",
}
"""Colours of states in tables."""


def fields(pairs: Sequence[tuple[str, str]]) -> None:
    """Write names and values, one pair a line, values under each other."""
    width = max(len(name) for name, _ in pairs)
    for name, value in pairs:
        label = apply_style(f"{name:<{width}}", "dim", sys.stdout)
        first, *more = printable(value).splitlines() or [""]
        print(f"{label}  {first}")
        for further in more:
            print(f"{'':<{width}}  {further}")
    sys.stdout.flush()


def _write_aligned(rows: Sequence[Sequence[str]]) -> None:
    flat = [[" ".join(cell.split()) or "-" for cell in row] for row in rows]
    widths = [max(len(row[index]) for row in flat) for index in range(len(flat[0]))]
    for row in flat:
        print("  ".join(f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True)).rstrip())
    sys.stdout.flush()


def ago(then_ms: int | None, now_ms: int) -> str:
    """Say how long ago an instant was, or how soon it will be, in one unit."""
    if then_ms is None:
        return "-"
    length = duration(abs(now_ms - then_ms))
    return f"{length} ago" if then_ms <= now_ms else f"in {length}"


def name_hold(not_before_ms: int | None) -> str:
    """Describe the delay of a run that waits for its workflow, call or schedule. Empty for a real time."""
    return "not released yet" if (not_before_ms or 0) >= LET_IN_UNTIL_MS else ""


def duration(ms: int) -> str:
    """Say a length of time in one unit, two for minutes and hours."""
    seconds = ms / 1_000
    if ms < 1_000:
        return f"{ms}ms"
    if seconds < 60:
        return f"{seconds:.1f}s"
    if seconds < 3_600:
        return f"{int(seconds // 60)}m{int(seconds % 60):02d}s"
    if seconds < 86_400:
        return f"{int(seconds // 3_600)}h{int(seconds % 3_600 // 60):02d}m"
    return f"{int(seconds // 86_400)}d{int(seconds % 86_400 // 3_600):02d}h"


def instant(ms: int | None) -> str:
    """Show an instant in UTC, to the second."""
    if ms is None:
        return "-"
    try:
        return datetime.fromtimestamp(ms / 1_000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    except (OverflowError, ValueError, OSError):
        return f"{ms} ms"


def value_text(data: bytes, content_type: str) -> str:
    """Show a payload as one value: a JSON string as itself, other JSON and text as it is, the rest by its size."""
    if content_type.startswith(JSON_TYPE):
        import msgspec

        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            value = msgspec.json.decode(data)
            if isinstance(value, str):
                return value
    return _text_of(data, content_type)


def _text_of(data: bytes, content_type: str) -> str:
    if _is_text(content_type):
        return data.decode("utf-8", "replace")
    return BINARY_SHOWN.format(size=len(data), content_type=content_type)


def _is_text(content_type: str) -> bool:
    return content_type.startswith((JSON_TYPE, "text/"))
