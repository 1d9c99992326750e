"""Decisions in SQLite: load, decide and apply in one transaction, so that nothing can come in between."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from flowfabric.backends.deciding import DecisionRequest
from flowfabric.backends.sqlite import rows
from flowfabric.backends.sqlite.apply import apply
from flowfabric.backends.sqlite.rows import Row
from flowfabric.backends.sqlite.writer import Transaction, Writer
from flowfabric.contract.documents import Wanted
from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.ids import ExecutionId
from flowfabric.rules.decision import Decision, Loaded


class SqliteLedger:
    """Where decisions are written."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer

    async def settle(self, asked: DecisionRequest) -> Decision[Any]:
        """Load, decide and write."""

        # A rule names its needs once: they hold when the transaction is undone and begins again.
        question = asked

        def run(transaction: Transaction) -> Decision[Any]:
            nonlocal question
            found = _load(transaction, (question.execution_id, *question.beside), question.wants)
            if question.execution_id not in found:
                raise ExecutionNotFound(execution_id=question.execution_id)
            while True:
                decision = question.decide(_input_of_rule(transaction, question, found), transaction.now_ms)
                further = question.after(decision)
                if further is None:
                    break
                question = further
                found |= _load(transaction, decision.more or tuple(found), question.wants)
            for execution_id, each in {question.execution_id: decision, **decision.others}.items():
                apply(transaction, found[execution_id], each)
            return decision

        return await self._writer.write(run)


def _load(
    transaction: Transaction, execution_ids: Sequence[ExecutionId], wants: Sequence[Wanted]
) -> dict[ExecutionId, Row]:
    """Load the runs that exist, with their documents."""
    found = {each: row for each in execution_ids if (row := rows.find(transaction, each))}
    if not wants:
        return found
    documents = rows.load_documents(transaction, [row.seq for row in found.values()], wants)
    return {
        each: replace(row, loaded=replace(row.loaded, documents=documents[row.seq]))
        for each, row in found.items()
    }


def _input_of_rule(
    transaction: Transaction, asked: DecisionRequest, found: Mapping[ExecutionId, Row]
) -> Loaded:
    """Return the rule's run with the others, and with the superseded attempt that its fence names."""
    loaded = rows.with_former(transaction, found[asked.execution_id], asked.attempt_id)
    others = {each: found[each].loaded for each in asked.beside if each in found}
    return replace(loaded, others=others) if others else loaded
