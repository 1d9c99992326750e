"""The running node, from the config that LangGraph gives it. The only place that knows private keys of that.

`tests/langgraph/test_agents.py` and `test_interrupts.py` fail if LangGraph drops one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from langgraph.config import get_config


def _config(part: Literal["metadata", "configurable"]) -> dict[str, Any]:
    try:
        return get_config().get(part, {})
    except RuntimeError:  # the node is called by itself
        return {}


def node_here() -> str:
    return f"node {name!r}" if (name := _config("metadata").get("langgraph_node")) else "a node"


def task_path() -> str:
    """Return the node and the graphs around it, each with an id that is new at each start of the task."""
    return str(_config("metadata").get("langgraph_checkpoint_ns", ""))


def place_of(node: Callable[..., Any]) -> str:
    """Name where in the graph a node runs, the same at each start of the task."""
    metadata = _config("metadata")
    if "langgraph_step" not in metadata:
        return getattr(node, "__name__", type(node).__name__)
    nodes = (part.partition(":")[0] for part in task_path().split("|"))
    name = f"{'/'.join(nodes)} {metadata['langgraph_step']}"
    number = next((part for part in metadata["langgraph_path"] if type(part) is int), 0)
    return f"{name}.{number + 1}" if number else name  # it is one of several that `Send` has started


def state_for_tools(args: tuple[Any, ...]) -> Any:
    """Return the state that a `ToolNode` reads by a private key if its input has only calls. Handoffs return it."""
    match args:
        case ([*_, {"type": "tool_call"}],):
            return (_config("configurable").get("__pregel_read_state") or tuple)()
        case _:
            return None


def scratchpad() -> Any:
    """Return the object with which LangGraph counts the calls of `interrupt` in one try of a node, or None."""
    found = _config("configurable").get("__pregel_scratchpad")
    return found if hasattr(found, "interrupt_counter") else None
