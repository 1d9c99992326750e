"""Failed attempts as events for Sentry, if `sentry-sdk` is installed and SENTRY_DSN set, or the program has set it up.

What must stay true: an event is made from names, ids, the exception's own message and its place in the code. Nothing of
inputs, results or local variables is in it. A client that the program has set up adds its own breadcrumbs.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from threading import Lock
from typing import Any, Final, NamedTuple

from flowfabric.telemetry import log
from flowfabric.telemetry.exception_texts import Origin, are_included, name_class

_LOG: Final = log.get_logger("flowfabric.telemetry")

DSN: Final = "SENTRY_DSN"
_MODULE: Final = "sentry_sdk"
_LIBRARIES: Final = ("site-packages", "dist-packages", "/lib/python")
_setting_up: Final = Lock()
"""Attempts that fail at once share one client: events of a client that was replaced are lost at the end."""


class FailedAttempt(NamedTuple):
    """A failed attempt, as it is reported."""

    task: str
    execution_id: str
    attempt: int
    lane: str
    category: str
    message: str
    """Empty when it may quote an input or a result."""
    origins: Sequence[Origin]
    """Causes first; empty when no exception left the handler."""
    is_final: bool
    """No other attempt follows."""


def is_wanted() -> bool:
    """Say whether there may be somebody to tell, without importing anything."""
    return bool(os.environ.get(DSN)) or _MODULE in sys.modules


def isolate() -> None:
    """Give what runs in this context a scope of its own: tags that a task sets are on its events alone."""
    client = sys.modules.get(_MODULE)
    scope: Any = getattr(client, "Scope", None)
    if hasattr(scope, "set_isolation_scope"):  # since 2.0
        scope.set_current_scope(scope.get_current_scope().fork())
        scope.set_isolation_scope(scope.get_isolation_scope().fork())


def capture(failed: FailedAttempt) -> None:
    """Send an event, in the background. Importing the client takes a moment the first time."""
    try:
        import sentry_sdk  # noqa: PLC0415 -- an extra
        from sentry_sdk.integrations.atexit import AtexitIntegration  # noqa: PLC0415
    except ImportError:
        _LOG.warning("failures_not_sent", next="pip install 'flowfabric[sentry]', or unset SENTRY_DSN")
        return
    with _setting_up:
        if not sentry_sdk.is_initialized():
            if not os.environ.get(DSN):
                return
            # Nothing but failed attempts: who wants more sets up the client in the program.
            try:
                sentry_sdk.init(
                    default_integrations=False,
                    auto_enabling_integrations=False,
                    integrations=[AtexitIntegration(callback=_say_nothing)],
                )
            except ValueError:  # its message may quote the key
                _LOG.warning("failures_not_sent", next=f"set {DSN} to https://KEY@HOST/PROJECT")
                return
    if failed.origins and _is_ignored(failed.origins[-1], sentry_sdk.get_client().options["ignore_errors"]):
        return
    event: Any = event_of(failed)
    sentry_sdk.capture_event(event)


def _is_ignored(origin: Origin, ignored: Iterable[type | str]) -> bool:
    """Apply the client's `ignore_errors`. The client itself does that only if it is given the exception."""
    names = (origin.kind, *origin.classes[:1])
    return any(
        each in names if isinstance(each, str) else name_class(each) in origin.classes for each in ignored
    )


def event_of(failed: FailedAttempt) -> dict[str, Any]:
    """Return the event that tells of a failed attempt."""
    origins = failed.origins or [Origin(failed.category, [])]
    exceptions = [*map(_describe, origins)]
    if are_included():
        exceptions[-1]["value"] = failed.message.removeprefix(f"{origins[-1].kind}: ")
    return {
        "level": "error" if failed.is_final else "warning",
        "logger": "flowfabric.worker",
        "platform": "python",
        "transaction": failed.task,
        "exception": {"values": exceptions},
        "tags": {
            "flowfabric.task": failed.task,
            "flowfabric.execution_id": failed.execution_id,
            "flowfabric.attempt": str(failed.attempt),
            "flowfabric.lane": failed.lane,
            "flowfabric.category": failed.category,
        },
    }


def _describe(origin: Origin) -> dict[str, Any]:
    frames = [
        {
            "abs_path": path,
            "filename": path.rpartition("/")[2],
            "lineno": line,
            "function": function,
            "context_line": code,
            "in_app": not any(library in path for library in _LIBRARIES),
        }
        for path, line, function, code in origin.frames
    ]
    exception = {"type": origin.kind, "value": "", "mechanism": {"type": "flowfabric", "handled": True}}
    return {**exception, "stacktrace": {"frames": frames}} if frames else exception


def _say_nothing(_pending: int, _timeout: int) -> None:
    """The client would write to standard error that it is still sending."""
