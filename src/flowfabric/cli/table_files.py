"""Tables in files for other programs: JSON lines, Parquet, and CSV whose text spreadsheets take for text.

A file has its name once it is whole.
"""

from __future__ import annotations

import csv
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from datetime import datetime
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import msgspec

from flowfabric.cli import output
from flowfabric.cli.backing_up import check_destination
from flowfabric.contract.errors import Misuse

ROWS_AT_ONCE: Final = 1_000
"""Rows of a Parquet file that are held until they are written."""
_FORMULA: Final = ("=", "+", "-", "@", "\t", "\r")
"""How cells begin that spreadsheets calculate, also when they are quoted."""


Write = Callable[[Mapping[str, Any]], object]
"""Writes one row."""


@contextmanager
def open_table(destination: Path | None, columns: Mapping[str, type]) -> Generator[Write]:
    """Open a new file by what its name ends with; without one write JSON lines to standard output.

    Raises: Misuse for a name that says nothing, and for a file that exists.
    """
    if destination is None:
        yield output.document
        return
    from flowfabric.backends import copies

    check_destination(destination)
    formats = {".jsonl": _json_lines, ".ndjson": _json_lines, ".parquet": _parquet, ".csv": _csv}
    open_file = formats.get(destination.suffix.lower())
    if open_file is None:
        raise Misuse(f"{destination} has no kind of file", next="end its name with .jsonl, .parquet or .csv")
    partial = copies.partial_name(destination)
    try:
        with open_file(partial, columns) as write:
            yield write
        copies.publish(partial, destination)
    finally:
        copies.remove(partial)


@contextmanager
def _json_lines(path: Path, _: Mapping[str, type]) -> Generator[Write]:
    with path.open("wb") as file:
        yield lambda row: file.write(msgspec.json.encode(row) + b"\n")


@contextmanager
def _csv(path: Path, columns: Mapping[str, type]) -> Generator[Write]:
    """Comma-separated values, in the encoding that spreadsheets recognize."""
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        rows = csv.writer(file)
        rows.writerow(columns)
        yield lambda row: rows.writerow(map(_cell, row.values()))


@contextmanager
def _parquet(path: Path, columns: Mapping[str, type]) -> Generator[Write]:
    """Typed columns; those that may hold any JSON are text."""
    try:
        arrow, parquet = import_module("pyarrow"), import_module("pyarrow.parquet")
    except ImportError as error:
        raise Misuse(
            "writing Parquet needs a library that is not installed", next="pip install 'flowfabric[parquet]'"
        ) from error
    types: dict[type, Any] = {
        int: arrow.int64(),
        float: arrow.float64(),
        datetime: arrow.timestamp("ms", "UTC"),
    }
    schema = arrow.schema([(name, types.get(kind, arrow.string())) for name, kind in columns.items()])
    rows: list[Mapping[str, Any]] = []

    def flush() -> None:
        file.write_table(arrow.Table.from_pylist(rows, schema=schema))
        rows.clear()

    def write(row: Mapping[str, Any]) -> None:
        rows.append(
            {
                name: _plain(row[name]) if kind in (dict, object) else row[name]
                for name, kind in columns.items()
            }
        )
        if len(rows) == ROWS_AT_ONCE:
            flush()

    with parquet.ParquetWriter(path, schema) as file:
        yield write
        if rows:
            flush()


def _plain(value: Any) -> str | None:
    """Return JSON as text, and text as itself."""
    return value if value is None or isinstance(value, str) else msgspec.json.encode(value).decode()


def _cell(value: Any) -> Any:
    """Return what a spreadsheet shows as it is."""
    if isinstance(value, bool | int | float) or value is None:
        return value
    text = value.isoformat(timespec="milliseconds") if isinstance(value, datetime) else _plain(value) or ""
    return f"'{text}" if text.startswith(_FORMULA) else text
