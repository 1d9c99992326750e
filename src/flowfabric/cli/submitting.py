"""`flowfabric submit`: handing work in, and reading what is handed in."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from flowfabric.cli import known, output
from flowfabric.cli.awaiting import ANSWER_WITHIN_S, finish, follow
from flowfabric.cli.command import Session
from flowfabric.cli.fitting import check_fits, show_task
from flowfabric.cli.identify import short
from flowfabric.cli.options import NamespaceName, Timeout, Wait, argument, milliseconds, option
from flowfabric.cli.reading import JSON_TYPE, read_json, read_payload
from flowfabric.contract import ids
from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionCreated,
    ExecutionDescribe,
    ExecutionSnapshot,
)
from flowfabric.contract.ids import DEFAULT_NAMESPACE, ExecutionId
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.deadlines import within

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

Kind = Annotated[str | None, argument("TASK", "The task's name.")]
HelpTask = Annotated[
    str | None, option("--help-task TASK", "Show what a task does and takes, and submit nothing.")
]
Input = Annotated[
    str, option("--input -i JSON", "The task's arguments: JSON, @FILE, or - for standard input.")
]
ContentType = Annotated[str, option("--content-type TYPE", "Of an input that is not JSON.")]
Key = Annotated[str | None, option("--key TEXT", "Idempotency key: the same key again is the same run.")]
Lane = Annotated[str | None, option("--queue NAME")]
Priority = Annotated[int | None, option("--priority", "0 to 9000; higher runs first.")]
FairnessKey = Annotated[
    str | None, option("--fairness-key TEXT", "Such as a customer's id: runs of different keys take turns.")
]
Weight = Annotated[float | None, option("--weight", "Turns that its key gets for one of another key.")]
Tags = Annotated[list[str] | None, option("--tag KEY=VALUE", "Such as app.customer=acme; may be repeated.")]
Delay = Annotated[str | None, option("--delay TIME", "Not before so long from now, such as 10m.")]
Deadline = Annotated[str | None, option("--deadline TIME", "It expires so long from now.")]
Policy = Annotated[str | None, option("--policy JSON", 'Such as {"retry_policy": {"max_retries": 5}}.')]
Tail = Annotated[bool, option("--tail -t", "Show its output live, then its result.")]
Unchecked = Annotated[
    bool, option("--unchecked", "Take an input that does not fit what workers say the task takes now.")
]


async def submit(  # noqa: PLR0913, PLR0917 -- options, each given by name on the command line
    session: Session,
    kind: Kind = None,
    input_text: Input = "{}",
    content_type: ContentType = JSON_TYPE,
    key: Key = None,
    lane: Lane = None,
    priority: Priority = None,
    fairness_key: FairnessKey = None,
    weight: Weight = None,
    tags: Tags = None,
    delay: Delay = None,
    deadline: Deadline = None,
    policy: Policy = None,
    namespace: NamespaceName = "default",
    tail: Tail = False,
    wait: Wait = False,
    timeout: Timeout = None,
    unchecked: Unchecked = False,
    help_task: HelpTask = None,
) -> int | None:
    """Submit a task and print the id of its run."""

    if help_task is not None:
        await show_task(session, help_task, namespace)
        return None
    if kind is None:
        raise Misuse("which task?", next="flowfabric submit TASK; `flowfabric workers list` shows the tasks")
    if session.surplus:
        next_step = f"arguments are JSON: {_with_input(kind, session.surplus)}"
        raise Misuse(f"{session.surplus[0]!r} is no option", next=next_step)
    if timeout is not None:
        # Checked before the submit: after a later error, the corrected command would submit twice.
        milliseconds(timeout, "--timeout")
        if not (tail or wait):
            raise Misuse(
                "--timeout is how long to wait, and nothing is waited for",
                next="add --wait or --tail; --deadline limits the run itself",
            )
    # Before anything is opened or made: it may be wrong, and standard input may take long.
    payload, execution_policy = read_payload(input_text, content_type, "--input"), _read_policy(policy)
    labels = read_pairs(tags or [], "--tag")
    client = await session.client(creates=True)
    if not unchecked:
        shown = await check_fits(client, namespace, kind, payload, "--input")
        # These tags depend on the workers of the moment, and a repeat under a key must have the same content.
        labels = shown | labels if key is None else labels
    command = ExecutionCreate(
        namespace=ids.Namespace(namespace),
        lane=None if lane is None else ids.Lane(lane),
        kind=ids.Kind(kind),
        input=payload,
        priority=priority,
        creator="cli",
        idempotency_key=key,
        tags=labels,
        policy=execution_policy,
        delay_until_ms=await _from_now(client, delay, "--delay"),
        deadline_at_ms=await _from_now(client, deadline, "--deadline"),
        fairness_key=fairness_key,
        weight=weight,
    )
    reply = await client.create(command)
    if session.as_json:
        if not (tail or wait):
            output.document(reply)
    elif tail or wait:
        output.note(f"submitted {reply.execution_id}")
    else:
        output.line(reply.execution_id)
        if key is not None and not isinstance(reply, ExecutionCreated):
            output.note("this had been submitted before")
        output.note(f"next: flowfabric tail {short(reply.execution_id)}")
    if isinstance(reply, ExecutionCreated) and priority not in (None, reply.priority):
        output.note(f"its priority is {reply.priority}, the nearest there is to {priority}")
    await say_if_unknown(session, client, reply.execution_id)
    if tail:
        await follow(session, client, reply.execution_id, None, timeout=timeout)
    if tail or wait:
        return await finish(session, client, reply.execution_id, timeout)
    return None


def read_pairs(pairs: list[str], option: str) -> dict[str, str]:
    """Read repeated `KEY=VALUE` options.

    Raises: `Misuse` for one without an equals sign.
    """
    found: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not equals:
            raise Misuse(f"{option} {pair!r} has no value", next=f"write {option} {key}=VALUE")
        found[key] = value
    return found


def _with_input(kind: str, words: Sequence[str]) -> str:
    """Write arguments as they are to be given: each `NAME=VALUE`, or JSON."""
    found: dict[str, Any] = {}
    for name, equals, value in (each.partition("=") for each in words):
        if not (equals and name.isidentifier()):
            return shlex.join(["flowfabric", "submit", kind, "--input", words[0]])
        try:
            found[name] = msgspec.json.decode(value)
        except msgspec.DecodeError:
            found[name] = value
    return shlex.join(["flowfabric", "submit", kind, "--input", msgspec.json.encode(found).decode()])


def _read_policy(text: str | None) -> Any:
    if text is None:
        return None
    data = read_json(text, "--policy", example='{"retry_policy": {"max_retries": 5}}')
    try:
        return msgspec.json.decode(data, type=ExecutionPolicy)
    except msgspec.ValidationError as error:
        raise Misuse(
            f"--policy: {error}", next="its fields are listed in docs/concepts/execution.md under Policies"
        ) from error


async def _from_now(client: Client, length: str | None, option: str) -> int | None:
    if length is None:
        return None

    stores: Any = client.stores
    now_ms: int = await stores.now_ms()
    return now_ms + milliseconds(length, option)


async def say_if_unknown(session: Session, client: Client, execution_id: ExecutionId) -> None:
    """Say what submitted work waits for when it may wait for long.

    It never fails: the run exists, and an error would invite a second submit.
    """
    if session.as_json:
        return

    try:
        async with within(ANSWER_WITHIN_S):
            snapshot = await client.stores.execution.describe(ExecutionDescribe(execution_id=execution_id))
            obstacle = await _obstacle(client, snapshot)
    except (FlowFabricError, TimeoutError):
        return
    if obstacle is not None:
        output.note(obstacle)


async def _obstacle(client: Client, snapshot: ExecutionSnapshot) -> str | None:
    """Name the missing worker or closed queue that keeps a run waiting, and suggest similar names."""
    waiting = snapshot.waiting
    if waiting is None:
        return None
    if snapshot.kind_known and waiting.reason != "no_capable_worker":
        return f"it waits: {waiting.message}" if waiting.reason in ("lane_paused", "lane_disabled") else None
    workers = await known.read_workers(client, snapshot.namespace)
    if snapshot.kind_known:
        lanes = {lane for worker in workers for lane in worker.lanes}
        instead = "" if snapshot.lane in lanes else known.suggest(snapshot.lane, lanes)
        return f"it waits: {waiting.message}{instead}"
    where = f"queue {snapshot.lane}"
    if snapshot.namespace != DEFAULT_NAMESPACE:
        where += f" of namespace {snapshot.namespace}"
    instead = known.suggest(snapshot.kind, {kind for worker in workers for kind in worker.kinds})
    return f"no worker has announced the task {snapshot.kind}: it waits in {where} until one does{instead}"
