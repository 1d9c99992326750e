"""`flowfabric admin <concept> <verb>`: a command for every operation, derived from its command struct.

Every field of the struct is an option of the same name. Simple fields take text, lists and tags may be repeated,
records and payloads take JSON. What is sent and shown is what REST would send and show.
"""

from __future__ import annotations

import enum
import typing
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Final, Literal

import msgspec
import typer

from flowfabric.cli import output
from flowfabric.cli.command import COMMON_OPTIONS, CONNECTION_OPTIONS, Session, make
from flowfabric.cli.identify import resolve
from flowfabric.cli.options import command_group, option
from flowfabric.cli.reading import read_json
from flowfabric.cli.submitting import read_pairs
from flowfabric.contract import wire
from flowfabric.contract.errors import Misuse
from flowfabric.contract.manifest import Scope, members_of
from flowfabric.contract.operations import OPERATIONS, Operation, Route
from flowfabric.contract.payloads import Payload
from flowfabric.contract.values import command_of, route_of

PANEL: Final = "Operations"
CONCEPTS: Final = {
    "execution": "Runs, which REST calls executions.",
    "lease": "Leases and grants.",
    "attempt": "Attempts.",
    "stream": "Streams.",
    "worker": "The worker registry.",
    "lane": "Queues, which REST calls lanes.",
    "change": "Changes of runs, as they happen.",
    "suspension": "Runs that wait for a person, a signal or a time.",
    "flow": "Workflows, which REST calls flows.",
    "edge": "Which runs of a workflow wait for others.",
    "schedule": "Runs by the clock.",
    "audit": "Changes made through a server, with the person or token behind each.",
    "notice": "Webhooks that tell people when something needs them.",
    "quota": "How many runs may go on at once, and start in a period.",
    "budget": "How much may be spent.",
    "signal": "Messages to runs.",
    "step": "Finished steps of runs.",
}


class Form(enum.Enum):
    """How an option's text becomes a field."""

    TEXT = "text"
    NUMBER = "number"
    SWITCH = "switch"
    LIST = "list"
    PAIRS = "pairs"
    JSON_PAIRS = "json_pairs"
    PAYLOAD = "payload"
    JSON = "json"


_METAVARS: Final = {
    Form.NUMBER: "NUMBER",
    Form.PAIRS: "KEY=VALUE",
    Form.JSON_PAIRS: "KEY=JSON",
    Form.PAYLOAD: "JSON",
    Form.JSON: "JSON",
}
_REPEATED: Final = (Form.LIST, Form.PAIRS, Form.JSON_PAIRS)


def add(admin: typer.Typer) -> None:
    """Add a group per concept with a command per operation."""
    groups: dict[str, typer.Typer] = {}
    for operation in OPERATIONS.values():
        group = groups.get(operation.concept)
        if group is None:
            group = command_group(CONCEPTS[operation.concept])
            groups[operation.concept] = group
            admin.add_typer(group, name=operation.concept, rich_help_panel=PANEL)
        group.command(operation.verb.replace("_", "-"))(command_for(operation))


def command_for(operation: Operation) -> Callable[..., None]:
    """Make the command of one operation."""
    own = [(field.name, _annotation(field), None) for field in msgspec.structs.fields(operation.command)]
    refusals = ", ".join(kind.code for kind in operation.refuses)
    doc = "\n\n".join(
        part for part in (operation.summary, operation.description, f"Refuses: {refusals}.") if part
    )
    parameters = [*own, *CONNECTION_OPTIONS, *COMMON_OPTIONS]
    return make(f"{operation.concept}_{operation.verb}", doc, parameters, partial(carry_out, operation))


async def carry_out(operation: Operation, session: Session, arguments: dict[str, Any]) -> None:
    """Build the command, call the operation, write its reply as JSON."""
    client = await session.client()
    if arguments.get("execution_id"):
        arguments["execution_id"] = await resolve(client, arguments["execution_id"])
    command = build(operation, arguments)
    store = getattr(client.stores, operation.concept)
    reply = await getattr(store, operation.verb)(command)
    output.document(wire.encode_reply(operation, reply), pretty=not session.as_json)


def build(operation: Operation, arguments: dict[str, Any]) -> Any:
    """Turn options into the operation's command, as the server would from a request.

    Raises: `Misuse` for an option whose text is not what its field takes, and what decoding refuses.
    """
    values: dict[str, Any] = {}
    for field in msgspec.structs.fields(operation.command):
        text = arguments.get(field.name)
        form, _ = form_of(field.type)
        # Without an empty filter, as from an unset variable of a shell, an operator's change would reach further.
        narrows = operation.scope is Scope.OPERATE and field.default is None and field.name != "cursor"
        if text is None or text == [] or (text == "" and not narrows):
            if field.required:
                raise Misuse(f"{operation.name} needs {_option(field.name)}", next=_help(operation))
            continue
        values[field.name] = read(form, text, _option(field.name))
    return command_of(operation, _route(operation, values), values)


def _route(operation: Operation, values: dict[str, Any]) -> Route:
    """Choose the first route whose path fields were all given."""
    route = route_of(operation, values)
    if route is not None:
        return route
    missing = ", ".join(_option(name) for name in operation.routes[0].fields if name not in values)
    raise Misuse(f"{operation.name} needs {missing}", next=_help(operation))


def form_of(kind: Any) -> tuple[Form, tuple[str, ...]]:
    """Say how a field of this type is given, and which texts it takes if they are few."""
    members = members_of(kind)
    if len(members) != 1:
        return Form.JSON, ()
    member = members[0]
    origin = typing.get_origin(member)
    if isinstance(member, typing.NewType):
        return form_of(member.__supertype__)
    if origin is Literal:
        return Form.TEXT, tuple(str(value) for value in typing.get_args(member))
    if isinstance(member, type) and issubclass(member, enum.Enum):
        return Form.TEXT, tuple(str(value.value) for value in member)
    if member is Payload:
        return Form.PAYLOAD, ()
    if member is bool:
        return Form.SWITCH, ()
    if member in (int, float):
        return Form.NUMBER, ()
    if member is str:
        return Form.TEXT, ()
    if origin is tuple and form_of(typing.get_args(member)[0])[0] is Form.TEXT:
        return Form.LIST, ()
    if origin is dict:
        return Form.PAIRS if form_of(typing.get_args(member)[1])[0] is Form.TEXT else Form.JSON_PAIRS, ()
    return Form.JSON, ()


def _annotation(field: msgspec.structs.FieldInfo) -> Any:
    form, choices = form_of(field.type)
    name, about = _option(field.name), _help_text(field, form, choices)
    if form is Form.SWITCH:
        return Annotated[bool | None, option(f"{name}/--no-{name[2:]}", about)]
    metavar = "|".join(choices) if 0 < len(choices) <= 6 else _METAVARS.get(form, "TEXT")
    kind = list[str] | None if form in _REPEATED else str | None
    return Annotated[kind, option(f"{name} {metavar}", about)]


def _help_text(field: msgspec.structs.FieldInfo, form: Form, choices: tuple[str, ...]) -> str:
    parts: list[str] = []
    if field.required:
        parts.append("Required.")
    elif field.default not in (msgspec.NODEFAULT, None, "", ()):
        default = field.default
        shown = default.data.decode() if isinstance(default, Payload) else str(default)
        parts.append(f"Default: {shown}.")
    if len(choices) > 6:
        parts.append("One of " + ", ".join(choices) + ".")
    if form in _REPEATED:
        parts.append("May be repeated.")
    if form in (Form.PAYLOAD, Form.JSON):
        parts.append("JSON text, @FILE, or - for standard input.")
    if field.name == "execution_id":
        parts.append("May be shortened.")
    return " ".join(parts)


def _option(name: str) -> str:
    return "--" + name.replace("_", "-")


def _help(operation: Operation) -> str:
    return f"flowfabric admin {operation.concept} {operation.verb.replace('_', '-')} --help"


def read(form: Form, text: Any, flag: str) -> Any:
    """Turn the text of an option into the JSON value of its field.

    Raises: `Misuse` when it does not read as such.
    """
    match form:
        case Form.TEXT | Form.SWITCH | Form.LIST:
            return text
        case Form.PAIRS:
            return read_pairs(text, flag)
        case Form.JSON_PAIRS:
            return {key: read(Form.JSON, value, flag) for key, value in read_pairs(text, flag).items()}
        case Form.NUMBER:
            return msgspec.json.decode(read_json(text, flag, example="5"))
        case Form.JSON:
            return msgspec.json.decode(read_json(text, flag))
        case Form.PAYLOAD:
            return msgspec.Raw(read_json(text, flag))
