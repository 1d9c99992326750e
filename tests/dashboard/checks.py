"""The checks that every page and dialog has to pass: axe, the shared colours and sizes, the words, and the keyboard."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Page

WIDTHS: Final = (390, 1024, 1440)
FORMER_WORDS: Final = re.compile(
    r"\b(?:lanes?|executions?|flows?|handlers?|replay\w*"
    r"|who|whoever|somebody|what|those|told|said|given)\b(?![._=]\w)",
    re.IGNORECASE,
)
"""Words that the glossary replaces, and vague ones. A part of an operation's name does not count."""

SCRIPT: Final = Path(__file__).with_suffix(".js").read_text(encoding="utf-8")


async def check(page: Page, name: str, *, words: bool = True) -> None:
    """Fail unless the page, or its open dialog, passes all checks in light and dark."""
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(Axe().axe_script)
        await page.evaluate(SCRIPT)
    found: dict[str, object] = {}
    # Only the contrast depends on the colours.
    for scheme, only in (("dark", "color-contrast"), ("light", None)):
        await page.emulate_media(color_scheme=scheme)
        found[f"axe, {scheme}"] = await page.evaluate("(only) => checks.axe(only)", only)
        found[f"own colours or sizes, {scheme}"] = await page.evaluate("checks.unshared()")
    if words:
        found["words"] = [text for text in await page.evaluate("checks.texts()") if FORMER_WORDS.search(text)]
    for width in WIDTHS:
        await page.set_viewport_size({"width": width, "height": 800})
        found[f"wider than {width}"] = await page.evaluate("checks.isTooWide()")
    found["not reached by Tab"] = await _press_tab(page)
    found["focus not visible"] = await page.evaluate("checks.unmarked()")
    faults = {kind: each for kind, each in found.items() if each}
    assert not faults, f"{name}: {faults}"


async def _press_tab(page: Page) -> list[str]:
    """Go round the page with the Tab key; return the controls that never had the focus."""
    controls = await page.evaluate("checks.watchFocus()")
    # Scrolling areas and the parts of a date are stops as well.
    for _ in range(4):
        for _ in range(controls // 2 + 3):
            await page.keyboard.press("Tab")
        if not (missed := await page.evaluate("checks.unreached()")):
            break
    return missed
