"""The tasks of the demonstration's shop. They only wait, and return plausible results."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from flowfabric import App, Context, PermanentError
from flowfabric.worker.flows import Flow

app: Final = App("shop")
chance: Final = random.Random(11)  # noqa: S311 -- no secret
SOLD: Final = {"north": 412, "south": 389, "west": 530, "east": 297}


class Turn(NamedTuple):
    """An agent's prompt, and the model's answer."""

    name: str
    prompt: str
    answer: str
    tools: Sequence[tuple[str, dict[str, Any]]] = ()


TURNS: Final = (
    Turn(
        "plan",
        "Plan the search.",
        "I will list suppliers, ask each for prices and delivery times, then compare.",
    ),
    Turn(
        "search suppliers",
        "Find suppliers of oak tables in Europe.",
        "Eleven suppliers found; six of them make solid oak.",
        [("web.search", {"query": "oak table manufacturer Europe wholesale"})],
    ),
    Turn(
        "read price lists",
        "Read the six price lists.",
        "Prices range from 310 to 545 euros a piece; two lists are from last year.",
        [("files.read", {"name": "prices-nord.pdf"}), ("files.read", {"name": "prices-alba.pdf"})],
    ),
    Turn(
        "compare",
        "Compare price and delivery.",
        "Alba is 6 % dearer, and the only one that is sure to be in time.",
    ),
    Turn(
        "write answer",
        "Write to the buyer.",
        "Order 400 tables from Alba at 342 euros, delivered on 20 February.",
    ),
)
QUESTION: Final = "Which suppliers could deliver 400 oak tables by March?"


def model_answer(number: int, question: str) -> dict[str, Any]:
    """Return a model's answer at a turn, as its interface would."""
    turn = TURNS[number]
    read, wrote = 900 + 1_400 * number + chance.randrange(300), 90 + 4 * len(turn.answer)
    return {
        "model": "large-2",
        "messages": [{"role": "user", "content": f"{question}\n\n{turn.prompt}"}],
        "text": turn.answer,
        "tool_calls": [{"name": name, "input": arguments} for name, arguments in turn.tools],
        "usage": {"input_tokens": read, "output_tokens": wrote},
        "cost_usd": round(read * 3e-6 + wrote * 15e-6, 5),
    }


async def think(number: int, question: str, seconds: float) -> dict[str, Any]:
    """Ask a model."""
    await asyncio.sleep(seconds)
    return model_answer(number, question)


async def work(seconds: float, value: Any = None) -> Any:
    """Take some time."""
    await asyncio.sleep(seconds)
    return value


@app.task(name="agent.research", retries=1, max_running=8, show=["question"])
async def research(ctx: Context, question: str = QUESTION, pause: float = 3) -> str:
    """Answer a buyer's question with a model and tools."""
    text = ""
    for number, turn in enumerate(TURNS):
        await ctx.progress(percent=100 * number / len(TURNS), message=turn.name)
        text = (await ctx.step(turn.name, think, number, question, pause))["text"]
        for tool, _ in turn.tools:
            ctx.log.info(f"used {tool}")
        await ctx.stream(text + "\n", type="text")
    return text


@app.task(name="order.fulfil", retries=2, backoff="5s", show=["order"])
async def fulfil(ctx: Context, order: int, fails: bool = False) -> str:
    """Take an order from payment to the parcel; a person looks at large ones."""
    await ctx.step("reserve stock", work, 0.4, {"shelf": "B12", "pieces": 3})
    if fails and ctx.attempt == 0:
        ctx.log.error("the card network did not answer")
        raise ConnectionError("the card network did not answer")
    await ctx.step("charge card", work, 1.3, {"payment": f"pay_{order}", "cents": 12_900_00})
    about = {"order": order, "customer": "Hotel Adler", "total": "12,900.00 EUR"}
    if not (await ctx.wait_for_signal("large order", about=about, timeout="3d")).approved:
        return "refused"
    labels = await ctx.map(label, range(order, order + 3))
    await ctx.sleep("until the van comes", "20s")
    await ctx.step("hand over", work, 0.7, {"van": 7})
    await ctx.call(notify, to="adler@example.org", about=f"order {order}")
    return f"{len(labels)} parcels"


@app.task(name="parcel.label")
async def label(ctx: Context, number: int) -> str:
    """Print a label."""
    await asyncio.sleep(chance.uniform(0.6, 3.5))
    ctx.log.info(f"printed DE{number:09}")
    return f"DE{number:09}"


@app.task(name="customer.notify")
async def notify(to: str, about: str = "") -> str:
    """Write to a customer."""
    await asyncio.sleep(0.3)
    return f"{to}: {about}"


@app.task(name="video.encode", max_running=2)
async def encode(ctx: Context, name: str, seconds: int = 600) -> str:
    """Encode a video, two at a time."""
    for percent in range(0, 100, 2):
        await ctx.progress(percent=percent, message=f"frame {percent * 144:,}")
        await asyncio.sleep(seconds / 50)
    return name


@app.task(name="text.translate", budget="hotel-adler", estimate={"tokens": 4_000})
async def translate(ctx: Context, page: str) -> str:
    """Translate a page for a customer, as long as their budget lasts."""
    await ctx.usage.report(tokens=4_000)
    return page


@app.task(name="newsletter.send", lane="newsletter")
async def newsletter(to: str) -> str:
    """Send a newsletter; its queue is paused."""
    return to


@app.task(name="price.change")
async def price(ctx: Context, article: str, cents: int) -> str:
    """Change a price after approval."""
    about = {"article": article, "now": "89.00 EUR", "then": f"{cents / 100:.2f} EUR"}
    verdict = await ctx.wait_for_signal("new price", about=about, timeout="1d")
    return "changed" if verdict.approved else "kept"


@app.task(name="fair.book")
async def fair(ctx: Context, town: str) -> None:
    """Book a stand, a van and beds for a fair that is then called off: all of it is given back."""
    for name, cents in (("stand", 480_000), ("van", 31_000), ("four beds", 92_400)):
        await ctx.undo(f"book {name}", work, 0.6, {"given back": name})
        await ctx.step(f"book {name}", work, 0.8, {"town": town, "cents": cents})
    raise PermanentError(f"the fair in {town} is called off")


@app.task(name="sales.count")
async def count(region: str) -> int:
    """Count a region's sales."""
    await asyncio.sleep(chance.uniform(1, 6))
    return SOLD[region]


@app.task(name="sales.report")
async def report(ctx: Context, sold: list[int]) -> str:
    """Write the report; it needs approval before it goes out."""
    text = f"{sum(sold):,} pieces in {len(sold)} regions"
    await ctx.wait_for_signal("report", about={"sold": text}, timeout="2d")
    return text


def month() -> Flow:
    """The month's report on the sales of all regions."""
    flow = app.workflow("month.close")
    counted = flow.map(count, list(SOLD))
    written = flow.add(report, sold=counted.result)
    flow.add(notify, to="board@example.org", about=written.result)
    return flow


@app.task(name="stock.inventory", schedule="0 3 * * *", timezone="Europe/Berlin")
async def inventory() -> int:
    """Count everything, each night."""
    await asyncio.sleep(20)
    return 1_204


@app.task(name="stock.sync", schedule="*/5 * * * *")
async def sync(ctx: Context) -> int:
    """Count the stock every five minutes."""
    await asyncio.sleep(1.5)
    return 1_204


class Usual(NamedTuple):
    """A task that runs all day, and how it goes."""

    share: int
    seconds: float
    spread: float
    failing: float
    failure: str = ""
    steps: Sequence[str] = ()
    lane: str = "default"


USUAL: Final = {
    "order.charge": Usual(
        22, 0.9, 0.4, 0.012, "CardDeclined: card of order {n} was declined", ("check", "charge")
    ),
    "mail.send": Usual(30, 0.25, 0.5, 0.004, "SMTPServerDisconnected: Connection unexpectedly closed"),
    "image.resize": Usual(
        26,
        1.8,
        0.6,
        0.09,
        "UnidentifiedImageError: cannot identify image file '{n}.heic'",
        lane="media",
    ),
    "search.index": Usual(12, 0.12, 0.4, 0.0),
    "invoice.read": Usual(
        6, 7.5, 0.5, 0.03, "ValueError: no total in invoice {n}", ("fetch", "read text", "find total")
    ),
    "video.preview": Usual(
        4,
        48.0,
        0.7,
        0.05,
        "TimeoutError: the encoder did not answer",
        ("cut", "encode"),
        lane="media",
    ),
}


def _add_task(name: str, usual: Usual) -> None:
    async def again(order: int, customer: str = "Ada") -> str:
        """Do it again; this time it works."""
        await asyncio.sleep(usual.seconds)
        return f"{order} for {customer}"

    app.task(name=name, lane=usual.lane, show=["order"])(again)


for _name, _usual in USUAL.items():
    _add_task(_name, _usual)
