"""The OpenAPI 3.1 description of the server, derived from the manifest.

What must stay true: an operation that the manifest declares is here without a line about it in this module, and
building twice gives the same document.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric.contract import errors, limits, wire, wire_batch
from flowfabric.contract.backend import Capabilities, Stores
from flowfabric.contract.errors import TaskNotFound
from flowfabric.contract.ids import DEFAULT_NAMESPACE, Namespace
from flowfabric.contract.manifest import Kind, Operation, Repeatable, Route
from flowfabric.contract.operations import OPERATIONS, STORES
from flowfabric.contract.worker import TaskInfo, TaskRead, WorkerList
from flowfabric.server.access import Access
from flowfabric.server.field_docs import field_docs
from flowfabric.server.openapi_schemas import Components, Schema
from flowfabric.server.routing import RAW_SUFFIX
from flowfabric.server.tokens import Bounds
from flowfabric.version import VERSION

JSON: Final = "application/json"
EVENTS: Final = "text/event-stream"
BINARY: Final = "application/octet-stream"
SYSTEM: Final = "server"

_DESCRIPTION: Final = """\
Durable execution over HTTP: submit tasks, run them under leases, follow and operate them.

- Paths and fields have names of their own: a run is an `execution`, its task a `kind`, its queue a `lane`, a workflow a
  `flow`, and to rerun is to `replay`.
- Bodies are JSON; unknown fields are refused. Times are integers named `*_at_ms`, milliseconds since 1970.
- Payloads are any JSON value, kept exactly as received, or any bytes: `"input_base64": "...", "content_type": "..."`.
- A reply that is one of several kinds says which in `status`. Ignore reply fields you do not know.
- A refusal is `{"error": {"code", "message", "retryable", "details"}}`; `code` is stable. `retryable` means that the
  same request may succeed later unchanged.
- A request that was sent and not answered may or may not have happened. Every operation says what makes it safe to
  send again.
"""

_EVENTS_OF: Final = {
    "stream.tail": "`frame` events whose ids are cursors and whose data is one frame, `trimmed`, and last `closed`",
    "change.read": "`change` events whose data is one change, `trimmed`, and ids, which are cursors, after each page",
}
_FROM_THE_START: Final[tuple[type[errors.FlowFabricError], ...]] = (
    errors.InvalidInput,
    errors.RequestTimeout,
    errors.HeadersTooLarge,
    errors.RouteNotFound,
    errors.MethodNotAllowed,
    errors.ResourceExhausted,
)
"""Refusals that any request may get before its operation is known."""
TASKS_MAX: Final = 100
"""More are left out: the document is for people."""


def build(version: str = VERSION) -> dict[str, Any]:
    """Return the document."""
    components = Components()
    for operation in OPERATIONS.values():
        for kind in (operation.command, *operation.replies):
            components.learn(kind)
    components.learn(Capabilities)
    components.learn(wire.ErrorDocument)
    problems = _Problems(components.schema(wire.ErrorDocument))
    paths: dict[str, dict[str, Any]] = {}
    for operation in OPERATIONS.values():
        for number, route in enumerate(operation.routes, start=1):
            item = _Item(operation, route, components, problems)
            name = operation.name if number == 1 else f"{operation.name}:{number}"
            paths.setdefault(route.path, {})[route.method.lower()] = item.build(name)
            if operation.raw_result:
                paths.setdefault(route.path + RAW_SUFFIX, {})[route.method.lower()] = item.build_raw(name)
    paths.update(_system_paths(components, problems))
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "FlowFabric",
            "version": version,
            "summary": "Durable tasks: submit them, follow them, operate them.",
            "description": _DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "security": [{"bearer": []}, {}],
        "tags": _tags(),
        "paths": paths,
        "components": {
            "schemas": components.by_name(),
            "responses": dict(sorted(problems.responses.items())),
            "securitySchemes": {
                "bearer": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "One of the server's tokens, if it has any.",
                }
            },
        },
        "x-errors": _error_table(),
    }


def _tags() -> list[dict[str, str]]:
    tags = [
        {
            "name": concept,
            "description": inspect.cleandoc((inspect.getmodule(store) or store).__doc__ or "").split("\n\n")[
                0
            ],
        }
        for concept, store in STORES.items()
    ]
    return [
        *tags,
        {"name": SYSTEM, "description": "The server itself: what it is, how it is, what it counts."},
    ]


def _error_table() -> dict[str, Any]:
    return {
        kind.code: {
            "status": kind.http_status,
            "retryable": kind.retryable,
            "message": errors.default_message(kind),
        }
        for kind in sorted(_wire_errors(), key=lambda kind: (kind.http_status, kind.code))
    }


def _wire_errors() -> list[type[errors.FlowFabricError]]:
    """Return what an answer can carry: not what only a library call can raise."""
    return [
        kind
        for kind in errors.BY_CODE.values()
        if kind.__module__.startswith("flowfabric.contract.") and kind not in (errors.Misuse, errors.Refused)
    ]


class _Item:
    """One operation on one of its routes."""

    def __init__(
        self, operation: Operation, route: Route, components: Components, problems: _Problems
    ) -> None:
        self.operation = operation
        self.route = route
        self.components = components
        self.problems = problems

    def build(self, name: str) -> dict[str, Any]:
        """Return the item."""
        operation = self.operation
        item = self._start(name)
        body = wire.body_type(operation, self.route)
        if body is not None:
            item["requestBody"] = {
                "required": any(field.required for field in msgspec.structs.fields(body)),
                "content": {JSON: {"schema": self.components.schema(body)}},
            }
        item["responses"] = {**self._replies(), **self._refusals(operation.refuses)}
        return item

    def build_raw(self, name: str) -> dict[str, Any]:
        """Return the item of the route that answers bytes."""
        item = self._start(f"{name}:raw")
        item["summary"] = f"{item['summary'].rstrip('.')}: the bytes themselves."
        item["responses"] = {
            "200": {
                "description": "The result, byte for byte, with the media type it was stored with.",
                # Generators that do not know `*/*` take the bytes by the first.
                "content": {
                    BINARY: {"schema": {"type": "string", "format": "binary"}},
                    "*/*": {"schema": {}},
                },
            },
            "204": {"description": "It completed without a result."},
            **self._refusals((*self.operation.refuses, errors.ExecutionNotActive)),
        }
        return item

    def _start(self, name: str) -> dict[str, Any]:
        operation = self.operation
        parts = [operation.description, *(f"Sets `{key}` to `{text}`." for key, text in self.route.fixed)]
        item: dict[str, Any] = {
            "operationId": name,
            "tags": [operation.concept],
            "summary": operation.summary,
        }
        description = "\n\n".join(part for part in parts if part)
        if description:
            item["description"] = description
        parameters = self._parameters()
        if parameters:
            item["parameters"] = parameters
        item["x-flowfabric"] = {
            "kind": operation.kind.value,
            "scope": operation.scope.value,
            "repeatable": operation.repeatable.value,
            "repeatable_because": field_docs(Repeatable).get(operation.repeatable.name, ""),
            "body_max_bytes": operation.body_max,
            "long_wait": operation.long_wait,
            "refuses": [kind.code for kind in operation.refuses],
            "since": operation.since,
        }
        return item

    def _parameters(self) -> list[dict[str, Any]]:
        operation, route = self.operation, self.route
        fields = {field.name: field for field in msgspec.structs.fields(operation.command)}
        fixed = {name for name, _ in route.fixed}
        found: list[dict[str, Any]] = []
        for name, annotation in wire.parameter_types(operation, route).items():
            if name in fixed:
                continue
            schema = self.components.field(operation.command, name, annotation)
            description = schema.pop("description", None)
            in_path = name in route.fields
            parameter: dict[str, Any] = {
                "name": name,
                "in": "path" if in_path else "query",
                "required": in_path or fields[name].required,
                "schema": schema,
            }
            if description:
                parameter["description"] = description
            if not in_path:
                default = fields[name].default
                if default is not msgspec.NODEFAULT and default is not None:
                    schema["default"] = msgspec.to_builtins(default)
                if schema.get("type") == "array":
                    parameter |= {"style": "form", "explode": False}
            found.append(parameter)
        found.sort(key=lambda parameter: parameter["in"])
        if operation.server_sent_events:
            found.append(
                {
                    "name": "Last-Event-ID",
                    "in": "header",
                    "required": False,
                    "schema": {"type": "string"},
                    "description": "With events: go on after this one.",
                }
            )
        return found

    def _replies(self) -> dict[str, Any]:
        operation = self.operation
        by_status: dict[int, list[type[msgspec.Struct]]] = {}
        for reply, wire_type in zip(operation.replies, wire.reply_types(operation), strict=True):
            by_status.setdefault(operation.statuses.get(reply, 200), []).append(wire_type)
        found: dict[str, Any] = {}
        for status, kinds in sorted(by_status.items()):
            content: dict[str, Any] = {JSON: {"schema": self._one_of(kinds)}}
            if operation.server_sent_events:
                content[EVENTS] = {
                    "schema": {
                        "type": "string",
                        "description": f"With `Accept: text/event-stream`: {_EVENTS_OF[operation.name]}.",
                    }
                }
            found[str(status)] = {"description": self._reply_text(kinds), "content": content}
        if operation.name == "stream.tail":
            found["204"] = {"description": "With the `Last-Event-ID` of `closed`: nothing has followed."}
        return found

    @staticmethod
    def _reply_text(kinds: list[type[msgspec.Struct]]) -> str:
        texts = [inspect.cleandoc(kind.__doc__ or "").partition("\n\n")[0] for kind in kinds]
        if len(kinds) == 1:
            return texts[0]
        return "\n".join(
            f"- `{kind.__struct_config__.tag}`: {text}" for kind, text in zip(kinds, texts, strict=True)
        )

    def _one_of(self, kinds: list[type[msgspec.Struct]]) -> Schema:
        schemas = [self.components.schema(kind) for kind in kinds]
        if len(schemas) == 1:
            return schemas[0]
        tags = [str(kind.__struct_config__.tag) for kind in kinds]
        return {
            "oneOf": schemas,
            "discriminator": {
                "propertyName": "status",
                "mapping": {tag: schema["$ref"] for tag, schema in zip(tags, schemas, strict=True)},
            },
        }

    def _refusals(self, refuses: Iterable[type[errors.FlowFabricError]]) -> dict[str, Any]:
        possible: list[type[errors.FlowFabricError]] = [*refuses, errors.InvalidInput, errors.Unauthorized]
        if self.route.method != "GET":
            possible += [errors.InvalidJson, errors.InvalidBody]
            possible += [errors.PayloadTooLarge, errors.UnsupportedContentType]
        if self.operation.long_wait:
            possible.append(errors.ResourceExhausted)
        possible += [errors.Corrupt, errors.FlowFabricError, errors.Unavailable]
        if self.operation.kind is Kind.MUTATION:
            possible.append(errors.OutcomeUnknown)
        return self.problems.of(possible)


class _Problems:
    """The answers of refusals: those that occur twice are written once."""

    def __init__(self, document: Schema) -> None:
        self._document = document
        self._names: dict[tuple[int, tuple[str, ...]], str] = {}
        self.responses: dict[str, Any] = {}

    def of(self, possible: Iterable[type[errors.FlowFabricError]]) -> dict[str, Any]:
        """Return references by status, and the default for what any request may be answered."""
        by_status: dict[int, dict[str, type[errors.FlowFabricError]]] = {}
        for kind in possible:
            by_status.setdefault(kind.http_status, {})[kind.code] = kind
        found = {
            str(status): self._reference(status, [kinds[code] for code in sorted(kinds)])
            for status, kinds in sorted(by_status.items())
        }
        return {**found, "default": self._reference(0, list(_FROM_THE_START))}

    def _reference(self, status: int, kinds: list[type[errors.FlowFabricError]]) -> Schema:
        key = (status, tuple(kind.code for kind in kinds))
        name = self._names.get(key)
        if name is None:
            if status == 0:
                name = "Refused"
            elif len(kinds) == 1:
                name = kinds[0].__name__
            else:
                number = 1 + sum(known == status for known, _ in self._names)
                name = f"Refused{status}.{number}"
            self._names[key] = name
            self.responses[name] = self._response(kinds)
        return {"$ref": f"#/components/responses/{name}"}

    def _response(self, kinds: list[type[errors.FlowFabricError]]) -> dict[str, Any]:
        """Describe an answer. Its codes are no part of its schema: generators would make a type of each set of them."""
        return {
            "description": "\n".join(f"- `{kind.code}`: {errors.default_message(kind)}" for kind in kinds),
            "content": {JSON: {"schema": self._document}},
            "x-codes": [kind.code for kind in kinds],
        }


# The server itself ------------------------------------------------------------------------------------------------


LIMITS: Final = {
    "create_many": limits.CREATE_MANY_MAX,
    "batch_calls": limits.BATCH_CALLS_MAX,
    "payload_bytes": limits.PAYLOAD_BYTES_MAX,
    "frame_bytes": limits.FRAME_BYTES_MAX,
    "wait_ms": limits.WAIT_MAX_MS,
}


_PROBES: Final = {
    "livez": ("alive", "Say whether the process lives, whatever its store does."),
    "healthz": ("ok", "Say whether the process lives and reaches its store."),
    "readyz": (
        "ready",
        "Say whether requests should be sent here: not while shutting down, nor while the store refuses changes.",
    ),
}


def _system_paths(components: Components, problems: _Problems) -> dict[str, dict[str, Any]]:
    count = {"type": "integer", "minimum": 1}
    what = components.schema(Capabilities)
    bounds = components.add(
        "Limits",
        {
            "type": "object",
            "description": "Bounds that clients need to know before they send.",
            "properties": dict.fromkeys(LIMITS, count),
            "required": list(LIMITS),
        },
    )
    capabilities = components.add(
        "ServerCapabilities",
        {
            "description": "Properties of the store, and how much a request may carry.",
            "allOf": [what, {"type": "object", "properties": {"limits": bounds}, "required": ["limits"]}],
        },
    )
    paths = {wire_batch.PATH: _batch_item(components, problems)}

    def add(path: str, name: str, schema: Schema, summary: str, *, is_open: bool = False) -> None:
        item: dict[str, Any] = {"operationId": name, "tags": [SYSTEM], "summary": summary}
        if is_open:
            item["security"] = []
        refusals: list[type[errors.FlowFabricError]] = [] if is_open else [errors.Unauthorized]
        refusals += [
            errors.FlowFabricError,
            *([errors.Unavailable] if is_open or name == "capabilities" else []),
        ]
        content = {"text/plain" if name == "metrics" else JSON: {"schema": schema}}
        item["responses"] = {"200": {"description": summary, "content": content}, **problems.of(refusals)}
        paths[path] = {"get": item}

    summary = "Read the properties of the store, and how much a request may carry."
    add("/v1/capabilities", "capabilities", capabilities, summary)
    add(
        "/v1/access",
        "access",
        components.schema(Access),
        "Read the name and the rights of the request's token.",
    )
    for name, (status, summary) in _PROBES.items():
        schema = {"type": "object", "properties": {"status": {"const": status}}, "required": ["status"]}
        add(f"/{name}", name, schema, summary, is_open=True)
    add("/metrics", "metrics", {"type": "string"}, "Read the metrics in the Prometheus text format.")
    summary = "Read this document with the tasks that workers run now, and the schemas of their inputs."
    add("/v1/openapi.json", "tasks", {"type": "object"}, summary)
    return paths


def _batch_item(components: Components, problems: _Problems) -> dict[str, Any]:
    call = components.add(
        "BatchCall",
        {
            "type": "array",
            "description": "The operation's name; its command, with the fields that its own route takes from the path; "
            "optionally the caller's W3C `traceparent`.",
            "prefixItems": [
                {"type": "string", "enum": sorted(wire_batch.MEMBERS)},
                {"type": "object"},
                {"type": ["string", "null"]},
            ],
            "minItems": 2,
            "maxItems": 3,
        },
    )
    answer = components.add(
        "BatchAnswer",
        {
            "type": "array",
            "description": "The status and the body that the call would have been answered with alone.",
            "prefixItems": [{"type": "integer"}, {"type": "object"}],
            "minItems": 2,
        },
    )
    summary = (
        "Carry out several calls side by side; each has its own outcome, and its own reasons to be repeated."
    )
    refused = (errors.InvalidInput, errors.InvalidJson, errors.InvalidBody, errors.Unauthorized)
    refused += (errors.PayloadTooLarge, errors.UnsupportedContentType, errors.FlowFabricError)
    calls = {"type": "array", "items": call, "minItems": 1, "maxItems": limits.BATCH_CALLS_MAX}
    return {
        "post": {
            "operationId": "batch",
            "tags": [SYSTEM],
            "summary": summary,
            "requestBody": {"required": True, "content": {JSON: {"schema": calls}}},
            "responses": {
                "200": {
                    "description": "The outcome of each call, in the order of the calls.",
                    "content": {JSON: {"schema": {"type": "array", "items": answer}}},
                },
                **problems.of(refused),
            },
        }
    }


# The tasks that workers run now ----------------------------------------------------------------------------------


async def running_tasks(stores: Stores, bounds: Bounds) -> list[TaskInfo]:
    """Read what workers say of the tasks that they run: those of the token's namespace, or the default one."""
    namespace = Namespace(bounds.chosen or bounds.namespaces[0]) if bounds.namespaces else DEFAULT_NAMESPACE
    page = await stores.worker.list(WorkerList(namespace=namespace, without_leases=True))
    kinds = sorted({kind for worker in page.workers if worker.alive for kind in worker.kinds})
    found: list[TaskInfo] = []
    for kind in [kind for kind in kinds if bounds.has_task(kind)][:TASKS_MAX]:
        try:
            found.append(await stores.worker.read_task(TaskRead(namespace=namespace, kind=kind)))
        except TaskNotFound:  # its worker says nothing
            continue
    return found


def with_tasks(document: dict[str, Any], tasks: Sequence[TaskInfo]) -> dict[str, Any]:
    """Add tasks to a description that was built for this."""
    create = document["paths"]["/v1/executions"]["post"]["requestBody"]["content"]["application/json"]
    examples: dict[str, Any] = {}
    create["examples"] = examples
    for task in tasks:
        schema: dict[str, Any] = msgspec.json.decode(task.input_schema) if task.input_schema else {}
        name = re.sub(r"[^A-Za-z0-9._-]", "_", task.kind)
        # An identity of its own: what it refers to is inside of it.
        document["components"]["schemas"][f"input.{name}"] = {"$id": f"tasks/{name}", **schema}
        properties: dict[str, Any] = schema.get("properties", {})
        required: list[str] = schema.get("required", [])
        given = {each: properties[each].get("default") for each in required}
        examples[name] = {"summary": task.about, "value": {"kind": task.kind, "input": given}}
    return document
