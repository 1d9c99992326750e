"""The app whose runs the dashboard shows: one task for each thing that can become of a run."""

from __future__ import annotations

import asyncio

from flowfabric import App, Context, distinct

ODD = "<b id=odd>\"quotes\" & 'ticks'</b><script>alert(1)</script> مرحبا 🧵 " + "unbroken" * 40
"""Markup, quotes, a direction of its own, emoji and a word wider than any page."""

SEAT = "seat <b id=odd>7</b> \u202eneppilf"
"""The name of a step, with markup and a character that turns text round."""

app = App("shop")
opened = asyncio.Event()
"""Lets `agent.answer` and `press.print` go on."""
filled = asyncio.Event()
"""Lets `stock.count` succeed."""


class CardDeclined(Exception):
    """A failure with a name of its own."""


@app.task(name="invoice.render")
async def render(ctx: Context, order: int, note: str = "done") -> str:
    """Say something and end well."""
    await ctx.stream({"level": "info", "message": "rendering", "order": order}, type="log")
    await ctx.stream(note, type="text")
    return note


@app.task(name="card.charge", retries=1, backoff="10ms")
async def charge(ctx: Context, order: int, note: str = "") -> None:
    """Log, then fail, each time."""
    ctx.log.warning(f"try {ctx.attempt} {note}")
    raise CardDeclined(f"card of order {order} was declined {note}".strip())


@app.task(name="news.publish")
async def publish(ctx: Context, text: str) -> str:
    """Ask two people, then take a signal."""
    checked = await ctx.step("spelling", str.upper, text)
    verdict = await ctx.wait_for_signal("review", about={"text": checked}, signers=distinct(2), timeout="1h")
    if not verdict.approved:
        return f"refused: {verdict.reason}"
    return f"by {' and '.join(verdict.sources)}; {(await ctx.wait_for_signal('place')).value}"


@app.task(name="card.refund")
async def refund(order: int) -> None:
    """Fail at once."""
    raise CardDeclined(f"card of order {order} takes no refund")


@app.task(name="stock.count")
async def count(shelf: str = "a") -> str:
    """Fail until the test has put something on the shelf."""
    if not filled.is_set():
        raise CardDeclined(f"shelf {shelf} is empty")
    return shelf


@app.task(name="order.pack")
async def pack(ctx: Context, orders: int) -> int:
    """Call another task, then one for each order."""
    await ctx.call(render, order=0)
    return len(await ctx.map(render, range(orders)))


@app.task(name="order.send")
async def send(ctx: Context) -> None:
    """Call a task that no worker has."""
    await ctx.call("parcel.weigh")


@app.task(name="press.print", max_running=1, budget="paper", estimate={"sheets": 2})
async def press(ctx: Context) -> None:
    """Hold the press until the test has seen it."""
    await opened.wait()


@app.task(name="agent.answer", lane="agents")
async def answer(ctx: Context, question: str, number: int = 0) -> str:
    """Speak, then wait until the test has seen it."""
    await ctx.progress(percent=40, message="reading")
    await ctx.stream("The answer ", type="text")
    await opened.wait()
    await ctx.stream("is 42.", type="text")
    return question


@app.task(name="trip.book")
async def book(ctx: Context, rounds: int = 1) -> None:
    """Take a request, begin anew, take another, and fail; the booking is undone."""
    await ctx.inbox("requests").get(timeout="1h")
    await ctx.stream("asked", type="text")
    if rounds:
        await ctx.begin_anew(rounds=rounds - 1)
    await ctx.step(SEAT, str, "booked")
    await ctx.undo(SEAT, str, "free again")
    await ctx.inbox("requests").get(timeout="1h")
    raise CardDeclined("the trip is not paid")


@app.task(name="room.hold")
async def hold(ctx: Context, number: str) -> None:
    """Fail after a failed call. Its undoing succeeds only for a number."""
    await ctx.undo("room", int, number)
    await ctx.step("room", str, number)
    await ctx.call(decline)


@app.task(name="room.pay")
async def decline() -> None:
    raise CardDeclined("the room is not paid")


@app.task(name="room.upgrade")
async def upgrade() -> None:
    raise CardDeclined("the suite is not paid")


@app.task(name="room.offer")
async def offer(ctx: Context) -> None:
    """Go on without a failed call."""
    await asyncio.gather(ctx.call(upgrade), return_exceptions=True)
    await ctx.sleep("stay", "1d")


@app.task(name="stock.take")
async def take(ctx: Context, shelves: int, word: str = "shelf") -> int:
    """Thousands of steps."""
    return sum(await asyncio.gather(*(ctx.step(f"{word} {shelf}", int, shelf) for shelf in range(shelves))))


@app.task(name="paper.cut", show=["customer"])
async def cut(sheets: int, customer: str, size: str = "a4") -> int:
    """Be found by its customer."""
    return sheets


@app.task(name="paper.plan")
async def plan(ctx: Context) -> str:
    """Call a task that asks people."""
    return await ctx.call(publish, text="good news")


@app.task(name="paper.week")
async def week(ctx: Context) -> None:
    """Call something that asks people at its end, and something that no worker runs."""
    await asyncio.gather(ctx.call(plan), ctx.call("nobody.prints"))


@app.task(name="paper.proof", retries=1, backoff="1ms")
async def proof(ctx: Context) -> None:
    """Fail once, then wait."""
    if ctx.attempt == 0:
        raise CardDeclined("no ink")
    await ctx.wait_for_signal("ink")


@app.task(name="agent.think")
async def think(ctx: Context) -> None:
    """Keep a model's answer as a step."""
    usage = {"input_tokens": 9, "output_tokens": 3}
    tools = [{"name": "count", "input": {"up_to": 42}}]
    await ctx.step(
        "think", dict, model="m", prompt="How many?", text="Forty-two.", usage=usage, tool_calls=tools
    )


@app.task(name="book.make")
async def make(ctx: Context) -> None:
    """Write, and call tasks that write: one at once, the others in a map."""
    await ctx.stream("making", type="text")
    await ctx.call(answer, question="how long?")
    await ctx.map(bind, [1, 2])


@app.task(name="book.bind")
async def bind(ctx: Context, volume: int) -> None:
    """Log, and call a task that writes."""
    ctx.log.info(f"binding {volume}")
    await ctx.call(render, order=volume, note=f"bill {volume}")


@app.task(name="stock.check")
async def check(ctx: Context) -> None:
    """Wait for a map, in which one member fails and two wait for a worker."""
    await ctx.map(check_shelf, ["a", "b", "c"])


@app.task(name="shelf.check")
async def check_shelf(ctx: Context, shelf: str) -> None:
    """Fail for the first shelf; call a task that no worker has for the others."""
    if shelf == "a":
        raise CardDeclined("shelf a has fallen over")
    await ctx.call("shelf.weigh")


@app.task(name="paper.order")
async def reorder(ctx: Context) -> None:
    """Fail with its call, until the test has put something on the shelf."""
    await ctx.call(count)
