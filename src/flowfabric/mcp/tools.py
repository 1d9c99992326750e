"""The server behind `flowfabric mcp`: operations as tools of an assistant, over standard input and output.

It has some operations, with some of their fields, so that they take little context.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec
from mcp.server.context import ServerRequestContext
from mcp.server.lowlevel import Server
from mcp.server.stdio import stdio_server
from mcp_types import (
    CallToolRequestParams,
    CallToolResult,
    ListToolsResult,
    PaginatedRequestParams,
    TextContent,
    Tool,
    ToolAnnotations,
)

from flowfabric.client.facade import Client
from flowfabric.client.http import HttpStores
from flowfabric.contract import wire
from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.contract.manifest import Kind, Repeatable, Scope
from flowfabric.contract.operations import OPERATIONS, Operation
from flowfabric.contract.values import command_of, route_of
from flowfabric.mcp.schemas import inline_references
from flowfabric.payloads.settings import without_codec
from flowfabric.server import openapi
from flowfabric.version import VERSION

FIELDS: Final[Mapping[str, tuple[str, ...]]] = {
    "worker.list": (),
    "worker.read_task": ("kind",),
    "execution.create": ("kind", "input", "idempotency_key", "tags", "delay_until_ms"),
    "execution.list": ("kind", "states", "tag", "category", "limit", "cursor"),
    "execution.count": ("kind",),
    "execution.describe": ("execution_id",),
    "execution.read_result": ("execution_id", "wait_ms"),
    "stream.tail": ("execution_id", "after", "wait_ms", "limit"),
    "step.list": ("execution_id", "name", "payloads"),
    "attempt.read_log": ("execution_id", "attempt_index"),
    "suspension.list": ("kind", "reason"),
    "suspension.read_waitpoint": ("execution_id", "waitpoint_id"),
    "signal.decide": ("execution_id", "waitpoint_id", "name", "payload", "digest"),
    "execution.cancel": ("execution_id", "reason"),
    "execution.replay": ("execution_id", "from_step"),
}
"""By operation, in the order in which they are shown. All of their fields would cost thousands of tokens."""
ANSWER_MAX: Final = 20_000
"""Characters of an answer: of what is longer, an assistant asks for less."""

Json = dict[str, Any]
INSTRUCTIONS: Final = (
    "Durable runs of an application's tasks. worker_list says which tasks there are, worker_read_task what one takes, "
    "execution_create starts a run, and execution_describe explains where it is. Runs that ask people are in "
    "suspension_list: approve with signal_decide only what your user has told you to."
)


def tools(allows: Collection[Scope]) -> list[Tool]:
    """Return the tools that a token allows."""
    document = openapi.build()
    schemas = document["components"]["schemas"]
    items = {item["operationId"]: item for path in document["paths"].values() for item in path.values()}
    return [
        _tool(operation, fields, items[name], schemas)
        for name, fields in FIELDS.items()
        if (operation := OPERATIONS[name]).scope in allows
    ]


def _tool(operation: Operation, fields: tuple[str, ...], item: Json, schemas: Json) -> Tool:
    known: Json = {part["name"]: part["schema"] for part in item.get("parameters", ())}
    needed: list[str] = [part["name"] for part in item.get("parameters", ()) if part.get("required")]
    if "requestBody" in item:
        body = inline_references(item["requestBody"]["content"][openapi.JSON]["schema"], schemas)
        known |= body.get("properties", {})
        needed += body.get("required", [])
    return Tool(
        name=operation.name.replace(".", "_"),
        description=f"{operation.summary}\n{operation.description}".strip(),
        input_schema={
            "type": "object",
            "properties": {name: inline_references(known[name], schemas) for name in fields},
            "required": [name for name in needed if name in fields],
        },
        annotations=ToolAnnotations(
            read_only_hint=operation.kind is Kind.READ,
            destructive_hint=operation.scope is Scope.OPERATE,
            idempotent_hint=operation.repeatable not in (Repeatable.NO, Repeatable.ID),  # keys are optional
            open_world_hint=False,
        ),
    )


async def call(client: Client, name: str, arguments: Mapping[str, Any]) -> str:
    """Carry out what a tool stands for, and return its answer as JSON.

    Raises: `Misuse` for a tool or a field that there is not; what the operation refuses.
    """
    operation = OPERATIONS.get(name.replace("_", ".", 1))
    if operation is None or operation.name not in FIELDS:
        raise Misuse(f"there is no tool {name}")
    fields = FIELDS[operation.name]
    if unknown := sorted(set(arguments) - set(fields)):
        raise Misuse(f"{name} has no {', '.join(unknown)}: it takes {', '.join(fields) or 'nothing'}")
    values = dict(arguments)
    if "namespace" in operation.command.__struct_fields__:
        values["namespace"] = client.namespace
    route = route_of(operation, values)
    if route is None:
        raise Misuse(f"{name} needs {', '.join(operation.routes[0].fields)}")
    command = command_of(operation, route, values)
    reply = await getattr(getattr(client.stores, operation.concept), operation.verb)(command)
    text = bytes(wire.encode_reply(operation, reply)).decode()
    answer, kept = text, ANSWER_MAX
    while len(answer) > ANSWER_MAX:  # what is kept grows by its escapes
        cut = {
            "cut_off": text[:kept],
            "characters": len(text),
            "next": "ask for less, or for one thing alone",
        }
        answer = msgspec.json.encode(cut).decode()
        kept = kept * ANSWER_MAX // len(answer)
    return answer


async def serve(client: Client) -> None:
    """Serve one assistant until it leaves."""

    async def list_tools(_: ServerRequestContext[Any], __: PaginatedRequestParams | None) -> ListToolsResult:
        stores = without_codec(client.stores)
        allows = await stores.allows() if isinstance(stores, HttpStores) else frozenset(Scope)
        return ListToolsResult(tools=tools(allows))

    async def call_tool(_: ServerRequestContext[Any], params: CallToolRequestParams) -> CallToolResult:
        try:
            text, is_error = await call(client, params.name, params.arguments or {}), False
        except FlowFabricError as error:
            text, is_error = wire.encode_error(error).decode(), True
        return CallToolResult(content=[TextContent(type="text", text=text)], is_error=is_error)

    server = Server(
        "flowfabric",
        version=VERSION,
        instructions=INSTRUCTIONS,
        on_list_tools=list_tools,
        on_call_tool=call_tool,
    )
    async with stdio_server() as (reading, writing):
        await server.run(reading, writing, server.create_initialization_options())
