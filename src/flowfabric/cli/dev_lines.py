"""The log of `flowfabric dev`: one line for each action of a person and each failure.

The rest of a log is for production. Audit entries are in the store, and tracebacks with the run.
"""

from __future__ import annotations

import re
import time
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any, Final

from flowfabric.cli import output
from flowfabric.cli.identify import short
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend
from flowfabric.contract.change import ChangeName, ChangeRead

AT_ONCE_MAX: Final = 20
"""Up to this many submitted runs get a line each; larger batches get a count."""
_PLACE: Final = re.compile(r'^ *File "(.+)", line (\d+)', re.MULTILINE)
_HIDDEN: Final = frozenset({"digest", "source", "waitpoint_id", "namespace"})
"""Fields of audit entries that say nothing to people."""
_WORDS: Final = {"lane": "queue", "execution": "run", "flow": "workflow", "signal": "answer"}


def say(text: str) -> None:
    """Print a line with the time of day."""
    output.note(
        f"{output.apply_style(time.strftime('%H:%M:%S'), 'dim')}  {output.printable(' '.join(text.split()))}"
    )


def in_lines(_logger: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Print what a log line says to people instead of it; for structlog."""
    import structlog

    origin, name = event.get("origin"), event.get("event")
    if origin == "flowfabric.audit":
        say(_audit_text(event))
    elif name == "attempt_failed":
        attempt = f" (attempt {event['attempt'] + 1})" if event["attempt"] else ""
        where = _place_in(event.get("traceback", ""))
        say(
            f"{event['kind']} {short(event['execution_id'])} failed{attempt}: {event.get('message', '')}{where}"
        )
    elif name == "runs_without_worker":
        waiting = ", ".join(f"{kind} ({count:,})" for kind, count in event["waiting"].items())
        say(f"runs wait for tasks that no worker has: {waiting}. Was a task renamed? Add formerly= to it")
    elif method != "info" or not str(origin).startswith("flowfabric.") or origin == "flowfabric.task":
        return event
    raise structlog.DropEvent


def _audit_text(event: MutableMapping[str, Any]) -> str:
    """Describe an audit entry: `queue set state: default paused`."""
    concept, _, verb = str(event.get("operation", "")).partition(".")
    about: dict[str, str] = event.get("about") or {}
    if verb == "decide" and event.get("outcome") == "ok":
        return f"{short(about['execution_id'])} {about.get('name') or 'answered'}"
    subjects = [
        short(value) if name == "execution_id" else value
        for name, value in about.items()
        if name not in _HIDDEN and name != "actor"
    ]
    by = f" by {event['actor']}" if event.get("actor") else ""
    failed = "" if event.get("outcome") == "ok" else f": refused, {event.get('outcome')}"
    return f"{_WORDS.get(concept, concept)} {verb.replace('_', ' ')}: {' '.join(subjects)}{by}{failed}"


def _place_in(traceback: str) -> str:
    """Return the last place in the program's own folder."""
    try:
        here = str(Path.cwd())
    except OSError:  # a task has removed it
        return ""
    own = [(file, line) for file, line in _PLACE.findall(traceback) if file.startswith(here)]
    return f" ({Path(own[-1][0]).name}:{own[-1][1]})" if own else ""


async def follow_submitted(backend: Backend) -> None:
    """Print what is submitted, until it is cancelled."""
    cursor: str | None = None
    while True:
        command = ChangeRead(after=cursor, names=(ChangeName.CREATED,), wait_ms=limits.WAIT_MAX_MS)
        page = await backend.change.read(command)
        cursor = page.next_cursor
        runs = [each.execution for each in page.changes if each.execution is not None]
        submitted = [run for run in runs if run.flow_id is None]
        if len(submitted) > AT_ONCE_MAX:
            say(f"{len(submitted):,} runs submitted")
            continue
        for run in submitted:
            say(f"{run.kind} {short(run.execution_id)} submitted")
