"""Whether a book adds up: what its counters say is what those who hold something have, and what the ledger has."""

from __future__ import annotations

from collections.abc import Iterator

from flowfabric.contract import limits
from flowfabric.contract.limit import Amounts, Holder, Limit, Standing
from flowfabric.rules import ledger, limit as rules
from flowfabric.rules.limit_book import Book

SLOTS = "S19 slots have holders"
SUMS = "S18 budgets add up"


def audit(book: Book) -> Iterator[tuple[str, str, str]]:
    """Yield what is wrong: invariant, limit, and how."""
    holders = book.holders()
    for key in book.index():
        limit = book.limit(key)
        if limit is None:
            yield SLOTS, key, "it is listed and has no definition"
            continue
        for place, standing in book.standings(key).items():
            yield from _slots(limit, place, standing, holders)
        if limit.concept == "budget":
            yield from _check_spending(book, key, limit, holders)


def _slots(
    limit: Limit, place: str, standing: Standing, holders: list[Holder]
) -> Iterator[tuple[str, str, str]]:
    shares = [holder.shares[place] for holder in holders if place in holder.shares]
    if standing.running != len(shares):
        yield SLOTS, limit.name, f"{standing.running} slots are in use, {len(shares)} have one"
    kept: Amounts = {}
    for share in shares:
        kept = rules.add(kept, share.reserved)
    if rules.subtract(kept, {}) != rules.subtract(standing.reserved, {}):
        yield SUMS, limit.name, f"{standing.reserved} is kept back, those who run have {kept}"
    now = rules.peak_usage(limit, (standing,))
    # What has been spent counts, also past a budget's limit.
    for what, bound in rules.most(limit).items() if limit.concept == "quota" else ():
        if now[what] > max(bound, limit.taken.get(what, 0)):
            yield SLOTS, limit.name, f"{what} is at {now[what]}, above the limit of {bound}"
    for dimension, most in limit.hard.items():
        if standing.used.get(dimension, 0) < 0 or standing.reserved.get(dimension, 0) < 0:
            yield SUMS, limit.name, f"less than nothing of {dimension} is used or kept back, of {most}"


def _check_spending(
    book: Book, key: str, limit: Limit, holders: list[Holder]
) -> Iterator[tuple[str, str, str]]:
    standing = book.standing(key)
    if limit.per:
        return  # its values may have periods of their own
    if standing.entries > limits.LEDGER_PAGE * limits.LEDGER_PAGES_KEPT:
        return  # the oldest entries are gone
    spent: Amounts = {}
    for holder in holders:
        share = holder.shares.get(key)
        if share is not None and share.period_began_ms == standing.period_began_ms:
            spent = rules.add(spent, share.used)
    for entry in ledger.entries(book, key):
        if entry.period_began_ms == standing.period_began_ms:
            spent = rules.add(spent, entry.used)
    if rules.subtract(spent, {}) != rules.subtract(standing.used, {}):
        yield SUMS, limit.name, f"{standing.used} is used, the ledger has {spent}"
