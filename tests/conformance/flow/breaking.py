"""Interrupt the writing of a workflow or call between two commits."""

from __future__ import annotations

from flowfabric.backends.composed import calling, flow
from flowfabric.contract.errors import Corrupt

BREAK = Corrupt
"""As after a kill, nothing cleans up after this error, and no client repeats the request."""


def after_commit(monkeypatch, number: int, then) -> None:
    monkeypatch.setattr(flow, "AT_ONCE", 2)
    monkeypatch.setattr(flow, "WRITERS", 1)
    done = []

    def counted(commit):
        async def counting(*args, **kwargs):
            done.append(await commit(*args, **kwargs))
            if len(done) == number:
                await then()
            return done[-1]

        return counting

    for module, name in ((flow, "create_held"), (calling, "create_held"), (flow, "_write_some")):
        monkeypatch.setattr(module, name, counted(getattr(module, name)))


async def die() -> None:
    raise BREAK("it was killed")
