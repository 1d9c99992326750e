"""The random handlers as an app for a worker process, which writes down each choice that it acts on."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from flowfabric import Context
from tests.faults.witness import FOLDER_VARIABLE, Fact, Witness
from tests.worker.random_handlers import app, choose

WITNESS: Final = Witness(Path(os.environ[FOLDER_VARIABLE]))


@app.task(retries=1_000, backoff="1ms", max_lost_processes=1_000)
async def chooses(ctx: Context, seed: int, rounds: int) -> int:
    """Choose again and again."""

    def act(number: int, chosen: str) -> None:
        fact = Fact(
            what="chosen", execution_id=ctx.execution_id, attempt_index=0, sequence=number, data=chosen
        )
        WITNESS.saw(fact)

    await choose(ctx, seed, rounds, act)
    return rounds
