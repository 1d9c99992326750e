"""Commands about flows."""

from __future__ import annotations

from typing import Any, Final

from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.ids import ExecutionId

_FLOW: Final = ExecutionId("{fp:7}:00000000-0000-4000-8000-000000000007")
_ONE: Final = (FlowMember(name="a", kind="k"),)

FIELDS: Final[dict[str, dict[str, Any]]] = {
    "create": {"flow_kind": "f"},
    "find_id": {"idempotency_key": "k"},
    "add": {"flow_id": _FLOW},
    "seal": {"flow_id": _FLOW},
    "cancel": {"flow_id": _FLOW},
    "describe": {"flow_id": _FLOW},
    "list_members": {"flow_id": _FLOW},
    "call": {"name": "c", "members": _ONE},
}
UNPUBLISHED: Final = frozenset({"find_id", "seal", "list_members", "call"})
