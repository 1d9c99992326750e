"""A result is of one end, also when the run is rerun between the requests that read it."""

from __future__ import annotations

import pytest

from flowfabric import ResultTimeout
from flowfabric.testing import embedded
from flowfabric.worker import Worker
from tests.worker.test_joined_results import Declined, accept, app, decline


async def test_a_race_that_is_rerun_keeps_the_type_of_its_winner(monkeypatch) -> None:
    """Without its winner, the result would fit the loser's type."""

    async def rerun_before(command):
        monkeypatch.undo()
        (won,) = [each async for each in ff.client.list(task=decline.name)]
        await ff.client.run(won.execution_id).rerun()
        return await list_edges(command)

    async with embedded() as ff, Worker(ff.backend, app):
        run = await ff.client.submit(app.workflow("joins").race([accept, decline]))
        await ff.advance(seconds=2)
        assert await run.result() == Declined(1)
        list_edges = ff.client.stores.edge.list
        monkeypatch.setattr(ff.client.stores.edge, "list", rerun_before)
        with pytest.raises(ResultTimeout):
            await run.result(timeout=0)
        await ff.advance(seconds=2)
        assert await run.result() == Declined(1)
