"""How a command ends: the exit status of every error, its message, and what to do next.

The statuses are part of the public interface: 0 done, 1 the run failed, 2 misuse, 3 unreachable, 4 refused, 5 and 6
further findings of `flowfabric check`, and 70 for a bug in FlowFabric or damaged data. No error is shown without a next
step.
"""

from __future__ import annotations

import json
import sys
from enum import IntEnum
from typing import Final

from flowfabric.cli.identify import short
from flowfabric.cli.output import apply_style, printable
from flowfabric.contract.errors import FlowFabricError, Misuse, Refused, Unavailable


class Exit(IntEnum):
    """The exit statuses of `flowfabric`."""

    DONE = 0
    WORK_FAILED = 1
    MISUSE = 2
    UNREACHABLE = 3
    REFUSED = 4
    TASK_GONE = 5
    UNKNOWN = 6
    BUG = 70


class WorkFailed(FlowFabricError, code="work_failed", status=409):
    """The work ended without a result, or a check found something wrong."""


MALFORMED: Final = frozenset({400, 413, 415, 422})
"""HTTP statuses of a malformed request: the caller's mistake, whether client or server noticed it."""

WORK_CODES: Final = frozenset(
    {"work_failed", "task_failed", "task_cancelled", "task_expired", "task_skipped"}
)

NEXT_STEPS: Final = {
    "unauthorized": "give the server's token with --token or in FLOWFABRIC_TOKEN",
    "forbidden": "use a token with that scope",
    "waitpoint_not_found": "`flowfabric approvals` shows what waits",
    "waitpoint_closed": "`flowfabric approvals` shows what still waits",
    "about_changed": "`flowfabric approvals` shows what is asked now",
    "invalid_token": "copy all of the token; it is good until its run asks again or is deleted",
    "execution_not_found": "`flowfabric list` shows what there is; finished runs are deleted when their retention ends",
    "attempt_not_found": "`flowfabric describe ID` shows how many attempts there are",
    "execution_not_active": "`flowfabric describe ID` shows how it ended; `flowfabric rerun ID` runs it again",
    "execution_not_terminal": "`flowfabric wait ID` waits for its end, `flowfabric cancel ID` ends it",
    "execution_not_eligible": "`flowfabric describe ID` shows the state it is in",
    "execution_not_leaseable": "`flowfabric describe ID` shows the state it is in",
    "flow_not_found": "`flowfabric workflow list` shows the workflows",
    "flow_already_terminal": "`flowfabric workflow describe ID` shows its end, `flowfabric workflow rerun ID` goes on",
    "replay_upstreams_first": "`flowfabric workflow describe ID` shows what it waits for: rerun that, or all of it",
    "max_replays_exhausted": "submit it again, or give it a policy with a higher max_replay_count",
    "quota_not_found": "`flowfabric quota list` shows the quotas; `--namespace` names another tenant",
    "budget_not_found": "`flowfabric budget list` shows the budgets; `--namespace` names another tenant",
    "limits_full": "`flowfabric quota delete` and `flowfabric budget delete` remove what nobody needs",
    "idempotency_conflict": "use another --key, or the very same input and options as before",
    "lane_not_accepting": "`flowfabric queue list` shows the queues' states, `flowfabric queue resume QUEUE` opens one",
    "route_limit_exceeded": "use fewer distinct combinations of task and capabilities in one queue",
    "result_timeout": "the run goes on: `flowfabric wait ID` waits again, `flowfabric describe ID` shows where it is",
    "outcome_unknown": "`flowfabric list` and `flowfabric describe ID` show whether it happened",
    "corrupt": "stop what uses the store, copy its file, and run `flowfabric admin fsck`",
    "task_failed": "`flowfabric describe ID` shows its attempts, `flowfabric rerun ID` runs it again",
    "task_cancelled": "`flowfabric rerun ID` runs it again",
    "task_expired": "`flowfabric rerun ID` runs it again, without the deadline that has passed; one of its "
    "policy starts over",
    "work_failed": "`flowfabric describe ID` shows why",
}

NEXT_STEP_BY_STATUS: Final = {
    Exit.WORK_FAILED: "`flowfabric describe ID` shows why",
    Exit.MISUSE: "`{command} --help` shows how it is used",
    Exit.UNREACHABLE: "start `flowfabric serve` (or `flowfabric dev app.py`), or name a running one with --server URL",
    Exit.REFUSED: "`flowfabric describe ID` and `flowfabric queue list` show the state of things",
    Exit.BUG: "run it again with --debug and report what it prints",
}
STORE_UNREACHABLE: Final = "check that the store's server runs, and host and port in the URL"


def status_of(error: FlowFabricError) -> Exit:
    """Return the exit status of an error."""
    if error.code in WORK_CODES:
        return Exit.WORK_FAILED
    if isinstance(error, Unavailable):
        return Exit.UNREACHABLE
    if isinstance(error, Misuse):
        return Exit.MISUSE
    if isinstance(error, Refused):
        return Exit.MISUSE if error.http_status in MALFORMED else Exit.REFUSED
    return Exit.REFUSED if error.code == "result_timeout" else Exit.BUG


def next_step(error: FlowFabricError, command: str = "flowfabric") -> str:
    """Say what to do about an error; its details may carry a step of their own, `next`."""
    step = error.details.get("next") or NEXT_STEPS.get(error.code)
    if not isinstance(step, str):
        if isinstance(error, Unavailable) and "url" not in error.details:
            # A client names the server that it cannot reach; without a URL the store itself is unreachable.
            return STORE_UNREACHABLE
        step = NEXT_STEP_BY_STATUS[status_of(error)].format(command=command)
    named = error.details.get("execution_id")
    return step.replace(" ID`", f" {short(named)}`") if isinstance(named, str) else step


def report(error: FlowFabricError, *, as_json: bool, command: str = "flowfabric") -> Exit:
    """Write an error to standard error and return the exit status it stands for."""
    status = status_of(error)
    if as_json:
        details = {name: value for name, value in error.details.items() if name != "next"}
        document = {
            "code": error.code,
            "message": error.message,
            "retryable": error.retryable,
            "details": details,
            "next": next_step(error, command),
        }
        print(json.dumps({"error": document}, ensure_ascii=False), file=sys.stderr)
        return status
    print(f"{apply_style('error', 'bold red')}: {printable(error.message)} ({error.code})", file=sys.stderr)
    print(f" {apply_style('next', 'bold')}: {next_step(error, command)}", file=sys.stderr)
    return status
