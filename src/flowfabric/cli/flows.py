"""`flowfabric workflow`: work that is made of parts: how it stands, cancelling it, and letting it go on."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Annotated

from flowfabric.cli import flow_submitting, output
from flowfabric.cli.command import Session
from flowfabric.cli.flow_submitting import NamespaceName, Watch
from flowfabric.cli.identify import naming, resolve, short
from flowfabric.cli.options import Cursor, Limit, Timeout, argument, milliseconds, one_tag, option
from flowfabric.contract import ids, limits
from flowfabric.contract.errors import FlowAlreadyTerminal, FlowNotFound, Misuse
from flowfabric.contract.execution import ExecutionReadInfo
from flowfabric.contract.flow import FlowCancel, FlowDescribe, FlowList
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import read_up_to
from flowfabric.contract.relations import CancellationPolicy, FlowState

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

Id = Annotated[str, argument("ID", "Of the workflow; may be shortened.")]
submit = flow_submitting.submit


async def list_(
    session: Session,
    kind: Annotated[str | None, option("--name NAME", "The workflow's name.")] = None,
    tag: Annotated[list[str] | None, option("--tag KEY[=VALUE]")] = None,
    namespace: NamespaceName = None,
    limit: Limit = 50,
    cursor: Cursor = None,
) -> None:
    """List workflows, newest first."""
    from flowfabric.cli.flow_lines import counts_text

    client = await session.client()
    query = FlowList(
        namespace=None if namespace is None else ids.Namespace(namespace),
        flow_kind=None if kind is None else ids.Kind(kind),
        tag=one_tag(tag),
        cursor=cursor,
        limit=limits.FLOW_PAGE_MAX,
    )
    found, cursor = await read_up_to(limit, client.stores.flow.list, query, lambda page: page.flows)
    if session.as_json:
        output.document({"flows": found, "next_cursor": cursor})
        return
    now_ms = time.time_ns() // 1_000_000
    rows = [
        (
            short(flow.flow_id),
            flow.flow_kind,
            flow.flow_state.value,
            f"{flow.node_count:,}",
            counts_text(flow.counts),
            output.ago(flow.created_at_ms, now_ms),
        )
        for flow in found
    ]
    output.table(("ID", "WORKFLOW", "STATE", "MEMBERS", "OF THEM", "CREATED"), rows, empty="no workflows")
    if cursor is not None:
        output.note(f"there may be more: --cursor {cursor}")


async def describe(
    session: Session,
    flow_id: Id,
    mermaid: Annotated[bool, option("--mermaid", "Print the graph for Mermaid.")] = False,
    everything: Annotated[bool, option("--all", "Show each member of a large workflow by itself.")] = False,
) -> None:
    """Show a workflow as a tree: what each member does, what it waits for, and why something did not succeed."""
    from flowfabric.cli.flow_lines import show
    from flowfabric.cli.flow_tree import Tree, in_words
    from flowfabric.cli.mermaid import graph

    client = await session.client()
    tree = await Tree.read(client, await _resolve(client, flow_id))
    if mermaid:
        await tree.read_edges(client)
        for line in graph(tree):
            output.line(line)
        return
    if session.as_json:
        output.document({"flow": tree.flow, "members": list(tree.members.values())})
        return
    flow, now_ms = tree.flow, time.time_ns() // 1_000_000
    counts = in_words(tree.of(flow.flow_id))
    is_closed = flow.is_sealed or flow.flow_state is FlowState.CANCELLED
    more = ", its deadline passed" if flow.has_expired else "" if is_closed else ", takes more members"
    cancelled = f"by {flow.cancelled_by}" + (f": {flow.cancel_reason}" if flow.cancel_reason else "")
    facts = [
        ("id", flow.flow_id),
        ("workflow", flow.flow_kind),
        ("state", f"{flow.flow_state.value}{more}"),
        ("members", f"{flow.node_count:,}" + (f": {counts}" if counts else "")),
        ("part of", short(flow.parent_id) if flow.parent_id is not None else ""),
        ("tags", ", ".join(f"{name}={value}" for name, value in flow.tags.items())),
        ("created", f"{output.instant(flow.created_at_ms)}  ({output.ago(flow.created_at_ms, now_ms)})"),
        ("ended", "" if flow.completed_at_ms is None else output.instant(flow.completed_at_ms)),
        ("cancelled", cancelled if flow.cancelled_by is not None else ""),
    ]
    output.fields([(name, value) for name, value in facts if value])
    if tree.members:
        await tree.explain(client)
        output.line("")
        show(tree, now_ms, everything=everything)
    if flow.flow_state.value == "failed":
        output.note(f"next: flowfabric workflow rerun {short(flow.flow_id)} runs again what did not succeed")


async def watch(session: Session, flow_id: Id, timeout: Timeout = None) -> int:
    """Show a workflow live until it ends. Exits with 1 when it ends without success."""
    from flowfabric.cli.flow_watching import watch_flow

    client = await session.client()
    return await watch_flow(session, client, await _resolve(client, flow_id), timeout)


async def cancel(
    session: Session,
    flow_id: Id,
    policy: Annotated[
        str,
        option(
            "--policy NAME",
            "cancel_all stops members that run; with cancel_pending or cancel_flow_only they may finish.",
        ),
    ] = "cancel_all",
    reason: Annotated[str, option("--reason TEXT", "Kept with the workflow.")] = "",
    wait: Annotated[bool, option("--wait -w", "Wait for members that may finish.")] = False,
    timeout: Timeout = None,
) -> None:
    """Cancel a workflow: from then on no member starts."""
    from flowfabric.client.errors import ResultTimeout

    if policy not in [*CancellationPolicy]:
        raise Misuse(f"there is no policy {policy}", next=f"--policy takes {', '.join(CancellationPolicy)}")
    if timeout is not None and not wait:
        raise Misuse("--timeout is how long to wait, and nothing is waited for", next="add --wait")
    limit_s = None if timeout is None else milliseconds(timeout, "--timeout") / 1_000
    client = await session.client()
    command = FlowCancel(
        flow_id=await _resolve(client, flow_id),
        cancellation_policy=CancellationPolicy(policy),
        reason=reason,
        actor="cli",
    )
    loop = asyncio.get_running_loop()
    until = None if limit_s is None else loop.time() + limit_s
    with naming(command.flow_id):
        found = reply = await client.stores.flow.cancel(command)
    while wait and found.running:
        left_ms = limits.WAIT_MAX_MS if until is None else round((until - loop.time()) * 1_000)
        if left_ms <= 0:
            raise ResultTimeout(
                f"it is cancelled; members still running after {timeout}: {found.running:,}",
                next=f"`flowfabric workflow describe {short(reply.flow_id)}` shows them",
            )
        waiting = FlowCancel(flow_id=command.flow_id, wait_ms=min(left_ms, limits.WAIT_MAX_MS))
        found = await client.stores.flow.cancel(waiting)
    if session.as_json:
        output.document({"flow_id": reply.flow_id, "already": reply.already, "running": found.running})
        return
    output.line(f"{short(reply.flow_id)}: {'was cancelled before' if reply.already else 'cancelled'}")
    if found.running:
        output.note(f"members still running, to their end: {found.running:,}")


async def rerun(session: Session, flow_id: Id, watch: Watch = False, timeout: Timeout = None) -> int | None:
    """Retry what failed and continue: members that succeeded keep their results."""
    from flowfabric.cli.flow_watching import watch_flow

    if timeout is not None and not watch:
        raise Misuse("--timeout is how long to wait, and nothing is waited for", next="add --watch")
    if timeout is not None:
        milliseconds(timeout, "--timeout")  # refused before the workflow changes
    client = await session.client()
    whole = await _resolve(client, flow_id)
    flow = await client.stores.flow.describe(FlowDescribe(flow_id=whole))
    if flow.flow_state is FlowState.COMPLETED:
        raise FlowAlreadyTerminal(
            f"{short(whole)} has succeeded: nothing in it is to be tried again",
            next="`flowfabric workflow submit` starts a new one, and `flowfabric rerun ID` one of its members",
        )
    before = await client.stores.execution.read_info(ExecutionReadInfo(execution_id=whole))
    # Naming the count makes sending it again after a lost reply safe.
    with naming(whole):
        reply = await client.run(whole).replay(actor="cli", expected_replay_count=before.replay_count)
    if session.as_json and not watch:
        output.document(reply)
    elif not session.as_json:
        output.line(f"{short(whole)}: goes on, rerun {reply.replay_count}")
    if watch:
        return await watch_flow(session, client, whole, timeout, quiet=False)
    if not session.as_json:
        output.note(f"next: flowfabric workflow watch {short(whole)}")
    return None


async def _resolve(client: Client, text: str) -> ExecutionId:
    """Return the id of a workflow.

    Raises: as `resolve`, and `FlowNotFound` for a run that is none.
    """
    whole = await resolve(client, text)
    try:
        await client.stores.flow.describe(FlowDescribe(flow_id=whole))
    except FlowNotFound as error:
        step = f"`flowfabric describe {short(whole)}` shows what it is; `flowfabric workflow list` shows the workflows"
        raise FlowNotFound(f"{short(whole)} is no workflow", next=step) from error
    return whole
