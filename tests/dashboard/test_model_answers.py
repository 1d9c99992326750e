"""The answers of all common model APIs are shown as a conversation."""

import pytest

from tests.model_answers import ANSWERS

pytestmark = pytest.mark.asyncio(loop_scope="package")

TALK = """async (value) => (await import("./dashboard/agent.js")).talk(value, {}).textContent"""


async def test_text_and_tool_call_are_found(page, site):
    await page.goto(site.at("runs"))
    for api, answer in ANSWERS.items():
        shown = await page.evaluate(TALK, answer)
        assert "Sunny" in shown and shown.count("weather") == shown.count("Oslo") == 1, api
