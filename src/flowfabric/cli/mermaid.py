"""The graph of a workflow as Mermaid draws it. Names are users' text: it is all shown, and means nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from flowfabric.cli.flow_tree import Tree, group_by_task, in_words, label_of, state_of
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.telemetry.printable import printable

LABEL_MAX: Final = 60
NODES_MAX: Final = 200
"""Mermaid itself gives up at some size: nodes beyond this one are left out, and that is said."""
_PLAIN: Final = re.compile(r"[^\W_]|(?<=[^\W_])[ _-](?=[^\W_])")
"""Characters that are no markup in Mermaid, Markdown or HTML; everything else is written by its number."""
_BETWEEN: Final = re.compile(r"(?<=:)(?=fa-)|(?<=\$)(?=\$)")
"""Where an icon or a formula would begin even so: a space without width goes there."""
STYLES: Final = {
    "completed": "fill:#d7f0dd,stroke:#2c7a43,color:#123",
    "failed": "fill:#f9d6d5,stroke:#b3261e,color:#311",
    "expired": "fill:#f9d6d5,stroke:#b3261e,color:#311",
    "cancelled": "fill:#eee,stroke:#999,color:#444",
    "skipped": "fill:#eee,stroke:#999,color:#444",
    "active": "fill:#d6e6fa,stroke:#1f5fa8,color:#123",
}


def _escape(text: str) -> str:
    """Return text as a quoted label has it."""
    text = " ".join(printable(text).split())
    if len(text) > LABEL_MAX:
        text = f"{text[: LABEL_MAX - 3]}..."
    text = _BETWEEN.sub("\u200b", text)
    return "".join(
        character if _PLAIN.match(text, at) else f"#{ord(character)};" for at, character in enumerate(text)
    )


def graph(tree: Tree) -> Iterator[str]:
    """Yield the lines of a flowchart; many members of one kind are one node."""
    drawn = _Drawing(tree)
    yield "flowchart LR"
    yield from drawn.inside(tree.flow.flow_id, "  ")
    yield from drawn.edges()
    if drawn.left_out:
        yield f'  rest["{drawn.left_out} more"]'
    for state in sorted(drawn.states & STYLES.keys()):
        yield f"  classDef {state} {STYLES[state]}"


class _Drawing:
    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._nodes: dict[ExecutionId, str] = {}
        """Members by the node that shows them."""
        self._count = 0
        self.left_out = 0
        self.states: set[str] = set()

    def inside(self, parent: ExecutionId, indent: str) -> Iterator[str]:
        for group in group_by_task(self._tree.of(parent)):
            if self._count >= NODES_MAX:
                self.left_out += len(group)
                continue
            self._count += 1
            node = f"n{self._count}"
            self._nodes.update((member.execution.execution_id, node) for member in group)
            first = group[0].execution.execution_id
            if len(group) == 1 and self._tree.within.get(first):
                yield f'{indent}subgraph {node}["{self._label(group)}"]'
                yield from self.inside(first, f"{indent}  ")
                yield f"{indent}end"
                continue
            states = {state_of(member.execution) for member in group}
            style = f":::{next(iter(states))}" if len(states) == 1 and states & STYLES.keys() else ""
            self.states |= states
            yield f'{indent}{node}["{self._label(group)}"]{style}'

    def _label(self, group: tuple[MemberInfo, ...]) -> str:
        state = state_of(group[0].execution) if len(group) == 1 else in_words(group)
        return f"{_escape(label_of(group))}<br>{_escape(state)}"

    def edges(self) -> Iterator[str]:
        """Yield the dependencies, each pair of nodes once."""
        drawn: dict[tuple[str, str], str] = {}
        for execution_id, node in self._nodes.items():
            member = self._tree.members[execution_id]
            arrow = f'-. "{member.need} of {member.upstream_count}" .->' if member.need else "-->"
            for upstream in member.upstreams:
                before = self._nodes.get(upstream)
                if before is not None and before != node:
                    drawn.setdefault((before, node), arrow)
        yield from (f"  {before} {arrow} {node}" for (before, node), arrow in drawn.items())
