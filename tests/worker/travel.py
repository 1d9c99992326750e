"""An app that books and releases, for the tests of undoing calls. Each test module adds tasks to it."""

from __future__ import annotations

from flowfabric import App, Context, PermanentError

app = App("travel")
happened: list[str] = []


async def book(what: str) -> str:
    happened.append(f"book {what}")
    return what


async def release(what: str) -> None:
    if what in broken:
        raise PermanentError(f"the {what} is gone")
    happened.append(f"release {what}")


broken: set[str] = set()


async def both(ctx: Context, what: str) -> None:
    """Book something, and say how to give it back."""
    await ctx.undo(what, release, await ctx.step(what, book, what))


@app.task
async def reserve(ctx: Context, what: str) -> str:
    await both(ctx, what)
    return what


@app.task
async def quote(ctx: Context) -> str:
    await ctx.sleep("thinking", "1m")
    return "bus"


def undone() -> list[str]:
    """Return what was undone, and forget all that has happened."""
    found = [each for each in happened if not each.startswith("book")]
    happened.clear()
    return found
