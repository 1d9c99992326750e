"""Random handlers that choose by the first result, by time limits, and by cancels.

The seed alone decides how a round looks. Its choice is a matter of luck, and has to stay. `older_choices.json.gz` holds
journals of `BY_ASYNCIO`: they depend on its order, on the draws from the seed, and on the names of the functions.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final

import anyio

from flowfabric import App, Context, PermanentError, StepFailed
from flowfabric.deadlines import within

app = App("choosing")
LARGE: Final = 100_000
"""Characters of a result that is not kept with the steps of the caller."""

PARTS: Final = ("step", "step", "two", "tries", "sleep", "call", "large")


async def work(seconds: float, fails: bool) -> str:
    """Take some time."""
    await asyncio.sleep(seconds)  # sleeps: the order is a matter of luck
    if fails:
        raise OSError("away")
    return "done"


@app.task(retries=1_000, backoff="1ms", max_lost_processes=1_000)
async def called(seconds: float, size: int) -> str:
    """Take some time elsewhere."""
    await asyncio.sleep(seconds)  # sleeps: as above
    return "x" * size


class Round:
    """The parts that one round of a handler chooses from."""

    def __init__(self, ctx: Context, seed: int, number: int) -> None:
        self.ctx: Final = ctx
        self.chance: Final = random.Random(f"{seed} {number}")
        self.number: Final = number
        self._parts: int = 0

    def seconds(self) -> float:
        return self.chance.choice([0, 0.001, 0.01, 0.02, 0.05]) * self.chance.uniform(0.8, 1.2)

    def part(self, *, fails: bool = False) -> Coroutine[Any, Any, Any]:
        """Return a step, a step that is tried again, two steps, a wait or a call."""
        self._parts += 1
        name, seconds = f"{self.number}.{self._parts}", self.seconds()
        kind = "step" if fails else self.chance.choice(PARTS)
        if kind == "two":
            return self._two(name, seconds)
        if kind == "tries":
            return self.ctx.using(retries=2, backoff="1ms", timeout="5s").step(name, work, seconds, False)
        if kind == "sleep":
            return self.ctx.sleep(name, seconds)
        if kind in {"call", "large"}:
            return self.ctx.call(
                called.using(name=name), seconds=seconds, size=LARGE if kind == "large" else 1
            )
        return self.ctx.step(name, work, seconds, fails)

    async def _two(self, name: str, seconds: float) -> None:
        await self.ctx.step(name, work, seconds / 2, False)
        await asyncio.sleep(0.002)  # sleeps: something outside of steps
        await self.ctx.step(f"{name} again", work, seconds / 2, False)

    def parts(self) -> list[asyncio.Task[Any]]:
        return [asyncio.create_task(self.part()) for _ in range(self.chance.randint(2, 4))]


async def first(now: Round) -> object:
    """Take the first, and let the others go on."""
    parts = now.parts()
    await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
    return [part.done() for part in parts]


async def only_first(now: Round) -> object:
    """Take the first, and cancel the others."""
    parts = now.parts()
    await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
    found = [part.done() for part in parts]
    for part in parts:
        part.cancel()
    await asyncio.wait(parts)
    return found


async def in_turn(now: Round) -> object:
    """Take all as they come."""
    came: list[int] = []

    async def one(number: int, part: Awaitable[Any]) -> None:
        await part
        came.append(number)

    for each in asyncio.as_completed([one(number, part) for number, part in enumerate(now.parts())]):
        await each
    return came


async def group(now: Round) -> object:
    """Have a failure cancel its siblings."""
    ended: list[int] = []

    async def one(number: int, part: Awaitable[Any]) -> None:
        await part
        ended.append(number)

    try:
        async with asyncio.TaskGroup() as tasks:
            for number in range(3):
                tasks.create_task(one(number, now.part(fails=number == 1)))
    except* StepFailed:
        pass
    return ended


async def for_a_while(now: Round) -> object:
    """See what is there after some time, and let the others go on."""
    parts = now.parts()
    await asyncio.wait(parts, timeout=now.seconds())
    return [part.done() for part in parts]


async def race_with_time(now: Round) -> object:
    """Take the first, if it comes before a pause is over."""
    parts = [*now.parts(), asyncio.create_task(asyncio.sleep(now.seconds()))]  # sleeps: it may be the first
    await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
    return [part.done() for part in parts]


async def limited(now: Round) -> object:
    """Do one thing after the other for as long as there is time."""
    count = 0
    try:
        # In Python before 3.11.3 a task group that has failed leaves asyncio.timeout broken.
        async with within(now.seconds()):
            for _ in range(3):
                await now.part()
                count += 1
    except TimeoutError:
        pass
    return count


async def wait_for(now: Round) -> object:
    """Give one thing little time."""
    try:
        await asyncio.wait_for(now.part(), now.seconds())
    except TimeoutError:
        return "late"
    return "in time"


async def by_first(now: Round) -> object:
    """Have `ctx.first` choose among parts, a time, and the handler's own clock."""
    parts = {f"part{number}": now.part() for number in range(now.chance.randint(1, 3))}
    own = asyncio.sleep(2 * now.seconds())  # sleeps: it may be the first
    return (await now.ctx.first(f"round {now.number}", **parts, late=2 * now.seconds(), own=own))[0]


async def first_among_others(now: Round) -> object:
    """Race `ctx.first` itself against other parts."""
    parts = [asyncio.create_task(by_first(now)), *now.parts()]
    await asyncio.wait(parts, return_when=asyncio.FIRST_COMPLETED)
    return [part.done() for part in parts], await parts[0]


async def by_deadline(now: Round) -> object:
    """Give several things one deadline. It is over in later starts if it comes from a step, else in earlier ones."""

    async def read_clock() -> float:
        return asyncio.get_running_loop().time()

    began = await (
        now.ctx.step(f"{now.number} began", read_clock) if now.chance.random() < 0.5 else read_clock()
    )
    deadline, found = began + 2 * now.seconds(), list[object]()
    for _ in range(3):
        limit = asyncio.timeout_at(deadline)
        parts = now.parts() if now.chance.random() < 0.5 else []
        try:
            async with limit:
                await (asyncio.wait(parts) if parts else now.part())
        except (TimeoutError, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and not limit.expired():  # see `limited`
                raise
            found.append([part.done() for part in parts])
        else:
            found.append("in time")
    return found


async def anyio_group(now: Round) -> object:
    """Run parts in a task group and in its block. A failure or the first result may cancel the others."""
    ended: list[int] = []
    failing, is_race = now.chance.randrange(9), now.chance.random() < 0.5

    async def one(number: int) -> None:
        await now.part(fails=number == failing)
        ended.append(number)
        if is_race:
            tasks.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(one, 1)
            tasks.start_soon(one, 2)
            await one(0)
    except* StepFailed:
        pass
    return ended


async def anyio_limit(now: Round) -> object:
    """Do parts and further choices under a deadline, which may be moved."""
    found: list[object] = []
    with suppress(TimeoutError):
        with now.chance.choice([anyio.move_on_after, anyio.fail_after])(2 * now.seconds()) as scope:
            for _ in range(3):
                how = now.chance.choice([Round.part, Round.part, anyio_group, anyio_limit, limited, first])
                found.append(str(await how(now))[:100])
                if now.chance.random() < 0.2:
                    scope.deadline += now.seconds()
        found.append(scope.cancelled_caught)
    return found


How = Callable[[Round], Awaitable[object]]
BY_ASYNCIO: Final[tuple[How, ...]] = (
    first,
    only_first,
    in_turn,
    group,
    for_a_while,
    race_with_time,
    limited,
    wait_for,
)
ALL: Final[tuple[How, ...]] = (*BY_ASYNCIO, by_first, first_among_others)
WITH_DEADLINES: Final[tuple[How, ...]] = (*ALL, *(4 * [by_deadline]))
WITH_ANYIO: Final[tuple[How, ...]] = (anyio_group, anyio_limit, anyio_limit, limited, by_first)


async def choose(
    ctx: Context, seed: int, rounds: int, act: Callable[[int, str], None], ways: Sequence[How] = ALL
) -> None:
    """Choose again and again, and act on each choice in a step. Fails for good if a stored choice differs."""
    for number in range(rounds):
        now = Round(ctx, seed, number)
        how = now.chance.choice(ways)
        chosen = f"{how.__name__}: {await how(now)}"

        async def acting(number: int = number, chosen: str = chosen) -> str:
            act(number, chosen)
            return chosen

        acted = await ctx.step(f"{number}", acting)
        if acted != chosen:
            raise PermanentError(f"round {number} chose {chosen}, and {acted} before")
