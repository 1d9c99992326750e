"""The commands of `flowfabric`: the module, panel and summary of each, and the help page that lists them.

This is all that `flowfabric --help` needs, and `root` registers the commands by it.
A test holds the summaries to the commands' own help.
"""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple

NAME: Final = "flowfabric"
WIDTH_MAX: Final = 110
NAMES_MAX: Final = 30
"""Longer names have a line of their own."""

BEGIN: Final = "Begin"
RUN: Final = "Run"
WORK: Final = "Tasks and runs"
OPERATE: Final = "Operate"
TOOL: Final = "The tool"

HELP: Final = "Durable execution: submit tasks, run them, watch and operate them."
EPILOG: Final = (
    "Exit status: 0 done, 1 the run failed, 2 misuse, 3 unreachable, 4 refused. "
    "Ids may be shortened. NO_COLOR is respected."
)


class Command(NamedTuple):
    """A command, or a group of them. Each is the module's coroutine of the same name; `list` is `list_`."""

    module: str
    panel: str
    summary: str
    verbs: str = ""
    """The commands of a group."""
    is_plain: bool = False
    """It needs no connection."""
    stays: bool = False
    """It runs for long, and on the faster event loop."""


COMMANDS: Final[Mapping[str, Command]] = {
    "new": Command(
        "scaffold", BEGIN, "Make a small project that works at once: an app, a test, a README.", is_plain=True
    ),
    "dev": Command(
        "develop",
        BEGIN,
        "Run server, engine and worker of an app in one process, and reload the app when its files change.",
        is_plain=True,
        stays=True,
    ),
    "check": Command(
        "checking", BEGIN, "Say, before a deploy, whether runs that wait would go on with this code."
    ),
    "serve": Command("serving", RUN, "Run a server for a store until SIGTERM or Ctrl-C."),
    "worker": Command(
        "serving",
        RUN,
        "Run an app's tasks against a server or a store, until SIGTERM or Ctrl-C, then drain.",
        stays=True,
    ),
    "submit": Command("submitting", WORK, "Submit a task and print the id of its run."),
    "tail": Command(
        "awaiting",
        WORK,
        "Show the output of a run and of all that it has called live, over all attempts, until it ends.",
    ),
    "wait": Command("awaiting", WORK, "Wait for a run's end and print its result."),
    "logs": Command(
        "awaiting",
        WORK,
        "Show what a task, and those that it has called, logged with `ctx.log`, and printed.",
    ),
    "list": Command("listing", WORK, "List runs, newest first unless told otherwise."),
    "describe": Command(
        "describing", WORK, "Show everything about one run, and why it is not running if it is not."
    ),
    "cancel": Command(
        "changing",
        WORK,
        "Cancel runs, also those that have begun: their workers are told within one lease renewal.",
    ),
    "rerun": Command(
        "changing",
        WORK,
        "Run finished runs again, under the same id; with filters, all that match and did not succeed.",
    ),
    "priority": Command(
        "changing",
        WORK,
        "Change the priority of runs that have not ended: name them, or filter to change all that match.",
    ),
    "approvals": Command("approving", WORK, "List runs that wait for people or signals, longest first."),
    "approve": Command("approving", WORK, "Approve what a run asks, after showing it."),
    "reject": Command("approving", WORK, "Reject what a run asks, after showing it."),
    "link": Command(
        "approving",
        WORK,
        "Print a link to a page where somebody approves or rejects what a run asks, once, without an account.",
    ),
    "signal": Command(
        "approving",
        WORK,
        "Send a signal to a run, or a message to its inbox; it is kept if the run does not wait for it yet.",
    ),
    "mcp": Command(
        "tool",
        WORK,
        "Give an assistant tools that start, watch, explain and approve runs, over standard input and output.",
        stays=True,
    ),
    "watch": Command("feed", WORK, "Show changes of runs as they happen, until Ctrl-C.", stays=True),
    "workflow": Command(
        "flows",
        WORK,
        "Tasks that depend on each other: submit them, watch them, let them go on.",
        "submit list describe watch cancel rerun",
    ),
    "schedule": Command(
        "schedules",
        OPERATE,
        "Run tasks by the clock: set a schedule, pause it, run it now.",
        "list describe set pause resume trigger delete",
    ),
    "queue": Command(
        "lanes",
        OPERATE,
        "Look at queues; pause, resume, drain or disable one.",
        "list pause resume drain disable limit",
    ),
    "budget": Command(
        "budgets",
        OPERATE,
        "Define budgets, raise them, see what was spent.",
        "create change describe list reset usage delete",
    ),
    "quota": Command(
        "quotas",
        OPERATE,
        "Limit how many runs go on at once, and how many start in a period.",
        "create change describe list pause delete",
    ),
    "workers": Command("workers", OPERATE, "Look at workers; declare one dead.", "list mark-dead"),
    "versions": Command(
        "versions",
        OPERATE,
        "Show how many runs each version of your code still has, and whether its workers may be stopped.",
    ),
    "audit": Command("auditing", OPERATE, "Show the changes made through a server, newest first."),
    "export": Command(
        "exporting",
        OPERATE,
        "Write finished runs, with inputs, results, tokens and cost, while the store is in use.",
    ),
    "token": Command(
        "tokens", OPERATE, "Make tokens that let people and programs use a server.", "new", is_plain=True
    ),
    "notice": Command("notices", OPERATE, "Notices by webhook: the latest ones, and a test.", "list test"),
    "migrate": Command("migrating", OPERATE, "Upgrade a store to this version, or make one.", is_plain=True),
    "admin": Command(
        "admin", OPERATE, "Check, back up and restore a store; carry out any operation by its name."
    ),
    "completion": Command(
        "tool",
        TOOL,
        "Print the completion script of a shell: `source <(flowfabric completion bash)`.",
        is_plain=True,
    ),
    "version": Command("tool", TOOL, "Print the version of FlowFabric, Python and SQLite.", is_plain=True),
}


def page() -> str:
    """Write the help page of `flowfabric` itself."""
    parts = [f"Usage: {NAME} [OPTIONS] COMMAND [ARGS]...\n\n  {HELP}\n"]
    parts.append(panel("Options", [("-h, --help", "Show this message and exit.")]))
    for title, group in groupby(COMMANDS.items(), lambda item: item[1].panel):
        parts.append(panel(title, [(name, command.summary) for name, command in group]))
    parts.append("\n" + textwrap.fill(EPILOG, _width(), initial_indent="  ", subsequent_indent="  "))
    return "".join(parts)


def panel(title: str, rows: Sequence[tuple[str, str]]) -> str:
    """Write names and what they mean, in two columns under a title."""
    is_bold = sys.stdout.isatty() and "NO_COLOR" not in os.environ
    lines = [f"\n\033[1m{title}:\033[0m" if is_bold else f"\n{title}:"]
    column = 4 + max(len(name) for name, _ in rows if len(name) <= NAMES_MAX)
    for name, text in rows:
        first = f"  {name}"
        if len(name) > NAMES_MAX:
            lines.append(first)
            first = ""
        room = max(_width() - column, 20)
        wrapped = textwrap.wrap(text, room, break_on_hyphens=False) or [""]
        lines.append(f"{first:<{column}}{wrapped[0]}".rstrip())
        lines += [" " * column + line for line in wrapped[1:]]
    return "\n".join(lines) + "\n"


def _width() -> int:
    return min(shutil.get_terminal_size().columns, WIDTH_MAX)
