"""Commands about workers."""

from __future__ import annotations

from typing import Any, Final

FIELDS: Final[dict[str, dict[str, Any]]] = {
    "register": {"worker_id": "w", "worker_instance": "w-1", "lanes": ("l",)},
    "heartbeat": {"worker_instance": "w-1"},
    "listen": {"worker_instance": "w-1"},
    "mark_dead": {"worker_instance": "w-1"},
    "expire": {"worker_instance": "w-1"},
    "read_task": {"kind": "k"},
    "retire_version": {"version": "1.0"},
}
UNPUBLISHED: Final = frozenset(
    {"heartbeat", "list", "list_versions", "listen", "mark_dead", "read_task", "register", "retire_version"}
)
