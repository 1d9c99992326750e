"""Documents beside an execution: what concepts keep about it that is not part of its record.

Each has a key of its own and is written alone, so that a long list of them never has to be read or written as a whole.
They are deleted with the execution. To a store they are bytes.
"""

from __future__ import annotations

from enum import StrEnum


class DocumentKind(StrEnum):
    """The subject of a document."""

    TRACEBACK = "traceback"
    """Where an attempt failed, as text; the key is the attempt's number."""
    LOG = "log"
    """Lines that a task logged or printed; by `<attempt>/<number>`."""
    SUSPENSION = "suspension"
    """A run's current or last wait; one."""
    WAITPOINT = "waitpoint"
    """Where signals come in, with what is known of those accepted; by its id."""
    ABOUT = "about"
    """The subject of an approval; by the waitpoint's id."""
    SIGNAL = "signal"
    """The payload of an accepted signal; by `<waitpoint id>/<signal id>`."""
    HEARD = "heard"
    """The idempotency keys of signals that a run took before it began anew; by the waitpoint's key."""
    STEP = "step"
    """A finished step; by its name."""
    EARLIER = "earlier"
    """The steps that a run had when it began anew, if any can be undone; by number."""
    JOURNAL = "journal"
    """How many steps there are, and how large they are together; one."""
    RELATIONS = "relations"
    """The run's ties to other runs; one."""
    UPSTREAM = "upstream"
    """The runs that it depends on, in the order of the edges; by number, so many in each."""
    DEPENDENT = "dependent"
    """The runs that depend on it, likewise."""
    CHILD = "child"
    """Its members and the runs that it has called, likewise."""
    UNDO = "undo"
    """The task that undoes the run if it ends without success; one."""
    EDGE = "edge"
    """Where an edge of a workflow leads whose id somebody chose; by that id."""
    SCHEDULE = "schedule"
    """A schedule, beside the run that carries it; one. Beside the names, links of renamed tasks: `before NAME`,
    `after NAME`."""
    SCHEDULED = "scheduled"
    """The input of a schedule's runs; one."""
    NAMED = "named"
    """The schedules of a namespace; by their names, and without one how many there are."""
    ORDERED = "ordered"
    """Their names in order, in pieces; by number, and without one where each piece begins."""

    LIMIT = "limit"
    """How much may run, start or be spent in a namespace; by its key."""
    STANDING = "standing"
    """The use of a limit; by key, and value of an argument."""
    HOLDER = "holder"
    """A run's shares of limits; by its uuid."""
    LINE = "line"
    """Runs that wait for room in a limit, some in each; by `<standing>/<line>/<number>`."""
    LEDGER = "ledger"
    """Spending by run, some entries in each; by `<limit>/<number>`."""
    AUDIT = "audit"
    """Entries of the audit log, some in each; by number."""
    REPORT = "report"
    """A report of usage that counts once; by `<limit>/<its name>`."""


OF_A_RUN = (
    DocumentKind.SUSPENSION,
    DocumentKind.WAITPOINT,
    DocumentKind.ABOUT,
    DocumentKind.SIGNAL,
    DocumentKind.HEARD,
    DocumentKind.STEP,
    DocumentKind.EARLIER,
    DocumentKind.JOURNAL,
)
"""A run begins without these, unless it continues a failed one."""

DocumentKey = tuple[DocumentKind, str]
"""Kind, and a name that is unique within it."""
Wanted = tuple[DocumentKind, str | None]
"""One document, or without a name all of a kind."""
