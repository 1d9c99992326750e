"""A budget's spending by run: entries in pages that are reused, so that the latest ones are kept."""

from __future__ import annotations

import hashlib
import zlib
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.limit import Entry, Holder, Ledger, Share

if TYPE_CHECKING:
    from flowfabric.rules.limit_book import Book

_LEDGER: Final = msgspec.msgpack.Decoder(Ledger)
_REPORT: Final = msgspec.msgpack.Decoder(int)


def page_key(budget: str, number: int) -> DocumentKey:
    """Name the page that has an entry."""
    return DocumentKind.LEDGER, f"{budget}/{number // limits.LEDGER_PAGE % limits.LEDGER_PAGES_KEPT}"


def note(book: Book, budget: str, entry: Entry) -> None:
    """Add an entry to a budget's ledger; reports whose entries are overwritten may be repeated again."""
    standing = book.standing(budget)
    number = standing.entries
    key = page_key(budget, number)
    first = number - number % limits.LEDGER_PAGE
    page = book.read(key, _LEDGER)
    if page is None or page.first != first:
        for former in page.entries if page is not None else ():
            if former.report:
                book.put((DocumentKind.REPORT, former.report), None)
        page = Ledger(first, ())
    book.put(key, Ledger(first, (*page.entries, entry)))
    book.stand(budget, replace(standing, entries=number + 1))


def entry_of(holder: Holder, share: Share, now_ms: int) -> Entry:
    """Return the entry for the usage of a lease in one period."""
    run = holder.execution_id, holder.kind, holder.creator
    marks = tuple([_mark(holder.lease_epoch, each) for each in holder.reported])
    return Entry(now_ms, share.period_began_ms, *run, share.used, "", holder.attempt_index, marks)


def _mark(lease_epoch: int | None, report_id: str) -> int:
    return zlib.crc32(f"{lease_epoch}/{report_id}".encode())


def has_counted(book: Book, budget: str, execution_id: str, lease_epoch: int | None, report_id: str) -> bool:
    """Say whether a lease that has given its shares back had made a report."""
    mark = _mark(lease_epoch, report_id)
    latest = entries(book, budget, limits.LATE_REPORT_ENTRIES)
    return any(entry.execution_id == execution_id and mark in entry.marks for entry in latest)


def entries(
    book: Book, budget: str, most: int = limits.LEDGER_PAGE * limits.LEDGER_PAGES_KEPT
) -> list[Entry]:
    """Read the pages with the `most` latest entries of a budget's ledger, latest first."""
    last = book.standing(budget).entries
    firsts = range(max(0, last - most) // limits.LEDGER_PAGE * limits.LEDGER_PAGE, last, limits.LEDGER_PAGE)
    book.need(page_key(budget, first) for first in firsts)
    found: list[Entry] = []
    for first in firsts:
        page = book.read(page_key(budget, first), _LEDGER)
        if page is not None and page.first == first:
            found += page.entries
    return found[::-1]


def forget(book: Book, budget: str) -> None:
    """Remove the ledger of a budget."""
    for entry in entries(book, budget):
        if entry.report:
            book.put((DocumentKind.REPORT, entry.report), None)
    pages = -(-book.standing(budget).entries // limits.LEDGER_PAGE)
    for page in range(min(pages, limits.LEDGER_PAGES_KEPT)):
        book.put(page_key(budget, page * limits.LEDGER_PAGE), None)


def report_key(budget: str, report_id: str) -> str:
    """Name what remembers a report."""
    return f"{budget}/{hashlib.sha256(report_id.encode()).hexdigest()[:24]}"


def is_reported(book: Book, key: str) -> bool:
    """Say whether a report has been counted."""
    return book.read((DocumentKind.REPORT, key), _REPORT) is not None


def remember(book: Book, key: str) -> None:
    """Have a report count once, as long as its entry is kept."""
    book.put((DocumentKind.REPORT, key), book.now_ms)
