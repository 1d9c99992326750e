"""signal.deliver: what the outside says with the token of a waitpoint."""

from __future__ import annotations

import random

import pytest

from flowfabric.contract import limits
from flowfabric.contract.conditions import Single
from flowfabric.contract.errors import InvalidInput, InvalidToken, SignalLimitExceeded, WaitpointClosed
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from tests.conformance.world import World, payload, retrying


async def test_a_signal_by_token(world: World) -> None:
    """The token alone says where the signal goes; it is kept until the run waits for it."""
    lease = await world.leased()
    made = await world.suspension.create_waitpoint(lease, key="a")
    early = await world.signal.deliver(waitpoint_token=made.token, name="first", payload=payload('"x"'))
    assert not early.resumed
    await world.suspension.suspend(lease, condition=Single(waitpoint="a", name="second"))
    assert (await world.signal.deliver(waitpoint_token=made.token, name="second")).resumed
    assert await world.state(lease.execution_id) == "resumable"


async def test_sent_twice(world: World) -> None:
    """The same key is the same signal, before and after the run went on, and after it has ended."""
    lease = await world.leased()
    made = await world.suspension.create_waitpoint(lease, key="a")
    await world.suspension.suspend(lease, condition=Single(waitpoint="a"))
    first = await world.signal.deliver(waitpoint_token=made.token, idempotency_key="k")
    for _ in range(2):
        again = await world.signal.deliver(waitpoint_token=made.token, idempotency_key="k")
        assert (type(again).__name__, again.signal_id) == ("SignalDuplicate", first.signal_id)
        if await world.state(lease.execution_id) == "resumable":
            await world.execution.complete(await world.claim_one())
    await world.refused(
        WaitpointClosed, world.signal.deliver(waitpoint_token=made.token, idempotency_key="other")
    )


async def test_a_token_opens_one_waitpoint(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changed tokens, and those of other runs, secrets and waitpoints that are gone, are refused alike."""
    lease = await world.leased(policy=retrying(delay_ms=0))
    made = await world.suspension.create_waitpoint(lease, key="a")
    chance = random.Random(7)
    alphabet = "ABCabc019-_."
    for _ in range(10):
        at = chance.randrange(len(made.token))
        changed = made.token[:at] + chance.choice(alphabet) + made.token[at + 1 :]
        if changed != made.token:
            await world.refused(InvalidToken, world.signal.deliver(waitpoint_token=changed))
    for token in ("x", made.token + "A", made.token[:-1], made.token.upper()):
        await world.refused(InvalidToken, world.signal.deliver(waitpoint_token=token))
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "t" * 32)
    await world.refused(InvalidToken, world.signal.deliver(waitpoint_token=made.token))
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "t" * 32 + "," + "s" * 32)
    await world.signal.deliver(waitpoint_token=made.token)
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "t" * 32 + "," + "s" * 32 + "@2020-01-01T00:00Z")
    await world.refused(InvalidToken, world.signal.deliver(waitpoint_token=made.token))


@pytest.mark.parametrize(
    "data",
    [
        b"\x00\xff",
        b"",
        b"1, 2",
        b"[1",
        b"NaN",
        b'"\\ud800"',
        *(b"[" * depth + b"]" * depth for depth in (950, 20_000)),
    ],
)
async def test_what_is_said_to_be_json_is(world: World, data: bytes) -> None:
    """Nobody outside can send what the handler could not read; as bytes of another type it is taken."""
    lease = await world.leased()
    made = await world.suspension.create_waitpoint(lease, key="a")
    await world.refused(
        InvalidInput,
        world.signal.deliver(waitpoint_token=made.token, payload=Payload(data, JSON_CONTENT_TYPE)),
    )
    binary = Payload(data, "application/octet-stream")
    assert not (await world.signal.deliver(waitpoint_token=made.token, payload=binary)).resumed


async def test_bounds(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A waitpoint that ran out of time, or has its fill, refuses; so are empty keys and payloads that are too large."""
    lease = await world.leased()
    made = await world.suspension.create_waitpoint(lease, key="a", expires_in_ms=10)
    full = await world.suspension.create_waitpoint(lease, key="b")
    large = payload("x" * (limits.SIGNAL_BYTES_MAX + 1))
    await world.refused(InvalidInput, world.signal.deliver(waitpoint_token=made.token, payload=large))
    await world.refused(InvalidInput, world.signal.deliver(waitpoint_token=made.token, idempotency_key=""))
    world.clock.advance(9)
    await world.signal.deliver(waitpoint_token=made.token)
    world.clock.advance(1)
    await world.refused(WaitpointClosed, world.signal.deliver(waitpoint_token=made.token))
    monkeypatch.setattr(limits, "SIGNALS_PER_WAITPOINT_MAX", 1)
    await world.signal.deliver(waitpoint_token=full.token)
    await world.refused(SignalLimitExceeded, world.signal.deliver(waitpoint_token=full.token))


async def test_a_token_does_not_go_with_another_run(world: World) -> None:
    made = await world.suspension.create_waitpoint(await world.leased(), key="a")
    await world.refused(InvalidToken, world.signal.deliver(await world.create(), waitpoint_token=made.token))
