"""`flowfabric workflow submit`: a workflow from a file, from standard input, or from an app."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec

from flowfabric.cli import known, output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import short
from flowfabric.cli.options import Timeout, Wait, argument, milliseconds, option
from flowfabric.cli.reading import FILE_MARK, STANDARD_INPUT, read_json
from flowfabric.cli.submitting import Key, Priority, Tags, read_pairs
from flowfabric.contract.errors import Misuse, OutcomeUnknown, Refused
from flowfabric.contract.flow import FlowCreate, FlowDuplicate
from flowfabric.contract.ids import Namespace

NamespaceName = Annotated[str | None, option("--namespace NAME", "The tenant. Default: default.")]
Watch = Annotated[bool, option("--watch", "Show the workflow until it ends, then its result.")]


async def submit(
    session: Session,
    source: Annotated[
        str,
        argument(
            "WORKFLOW",
            "A file with the workflow as JSON, - for standard input, or one of an app: app.py:digest.",
        ),
    ],
    input_text: Annotated[
        str, option("--input -i JSON", "Arguments of a function that returns a workflow: JSON, @FILE, or -.")
    ] = "{}",
    key: Key = None,
    priority: Priority = None,
    tags: Tags = None,
    namespace: NamespaceName = None,
    watch: Watch = False,
    wait: Wait = False,
    timeout: Timeout = None,
) -> int | None:
    """Submit a workflow and print its id. As JSON it is what `POST /v1/flows` takes."""
    from flowfabric.cli.flow_watching import finish_flow, watch_flow
    from flowfabric.client.flow_submitting import mint_flow_id

    if timeout is not None:
        milliseconds(timeout, "--timeout")
        if not (watch or wait):
            raise Misuse(
                "--timeout is how long to wait, and nothing is waited for", next="add --wait or --watch"
            )
    command = _read(source, input_text)
    if key is not None and command.flow_id is not None:
        raise Misuse(
            "the workflow has a flow_id of its own, which does what --key does", next="leave one of them out"
        )
    command = msgspec.structs.replace(
        command,
        namespace=command.namespace if namespace is None else Namespace(namespace),
        priority=command.priority if priority is None else priority,
        tags={**command.tags, **read_pairs(tags or [], "--tag")},
    )
    command.check()
    client = await session.client(creates=True)
    if command.flow_id is None:
        flow_id = await mint_flow_id(client, command.namespace, key)
        command = msgspec.structs.replace(command, flow_id=flow_id)
    try:
        reply = await client.stores.flow.create(command)
    except OutcomeUnknown as error:
        name = short(str(command.flow_id))
        error.details["next"] = (
            f"`flowfabric workflow watch {name}` shows whether it happened: a large workflow takes a while"
        )
        raise
    if session.as_json:
        if not (watch or wait):
            output.document(reply)
    elif watch or wait:
        output.note(f"submitted {reply.flow_id}")
    else:
        output.line(reply.flow_id)
        output.note(f"next: flowfabric workflow watch {short(reply.flow_id)}")
    if not session.as_json:
        if isinstance(reply, FlowDuplicate):
            output.note("this had been submitted before")
        kinds = {member.kind for member in command.members if not member.is_flow}
        await known.say_unknown(client, command.namespace, kinds)
    if watch:
        return await watch_flow(session, client, reply.flow_id, timeout, quiet=False)
    return await finish_flow(session, client, reply.flow_id, timeout) if wait else None


def _read(source: str, input_text: str) -> FlowCreate:
    """Read a workflow from a file or standard input, or import it."""
    from flowfabric.contract import wire
    from flowfabric.contract.operations import OPERATIONS

    path = source.removeprefix(FILE_MARK)
    if (source != STANDARD_INPUT and not Path(path).exists()) or path.endswith(".py"):
        if ":" not in path and not path.endswith(".py"):
            raise Misuse(
                f"there is no file {path}",
                next="name a JSON file, or a workflow of an app with its module, such as app.py:digest",
            )
        from flowfabric.worker.loading_flows import load_flow

        return load_flow(path, read_json(input_text, "--input"))
    if input_text != "{}":
        raise Misuse(
            "--input is for functions that return a workflow",
            next="write the input of each member into the JSON",
        )
    data = read_json(source if source == STANDARD_INPUT else f"{FILE_MARK}{path}", "WORKFLOW")
    try:
        return wire.decode_command(OPERATIONS["flow.create"], path={}, query=(), body=data)
    except Refused as error:
        name = "standard input" if source == STANDARD_INPUT else path
        error.message = f"{name}: {error.message}"
        error.details.setdefault("next", "docs/concepts/flow.md shows a workflow as JSON")
        raise
