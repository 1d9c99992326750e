"""execution.list_tags: tags by the beginning of their name or value."""

from __future__ import annotations

from tests.conformance.world import World


async def test_tags_are_found_by_name_and_value(world: World) -> None:
    """Letter case does not matter; each tag has its count and the latest execution that has it."""
    await world.create(tags={"order.id": "4182", "shop.country": "DE"})
    world.clock.advance(1)
    later_ms = world.now_ms
    later = await world.create(tags={"order.id": "4182", "shop.city": "Oslo = old"})
    await world.create(tags={"order.id": "7"}, namespace="other")
    (order,) = (await world.execution.list_tags(text="418")).tags
    assert (order.tag, order.count, order.execution_id, order.created_at_ms) == (
        "order.id=4182",
        2,
        later,
        later_ms,
    )
    for text, tags in {
        "ORDER": {"order.id=4182", "order.id=7"},
        "order.id=4": {"order.id=4182"},
        " shop.city = oslo = o": {"shop.city=Oslo = old"},
        "de": {"shop.country=DE"},
        "d=e": set(),
        "%": set(),
    }.items():
        found = await world.execution.list_tags(text=text)
        assert ({each.tag for each in found.tags}, found.is_whole) == (tags, True), text
    assert not (await world.execution.list_tags(limit=3)).is_whole
    assert len((await world.execution.list_tags(namespace="other")).tags) == 1


async def test_tags_that_are_gone_are_not_found(world: World) -> None:
    """A tag that was overwritten is found under its new value alone, and one of a deleted execution not at all."""
    execution_id = await world.create(tags={"order.id": "1"})
    await world.execution.set_tags(execution_id, tags={"order.id": "2"})
    assert [each.tag for each in (await world.execution.list_tags()).tags] == ["order.id=2"]
    await world.execution.cancel(execution_id, reason="not needed")
    await world.advance(8 * 86_400_000)
    assert (await world.execution.list_tags()).tags == ()


async def test_letter_case_is_that_of_all_alphabets(world: World) -> None:
    """Letters beyond ASCII are found in any case, too."""
    await world.create(tags={"shop.city": "Århus", "shop.street": "Große Straße"})
    for text in ("åRH", "shop.city=århus", "GROSSE"):
        assert len((await world.execution.list_tags(text=text)).tags) == 1, text


async def test_a_value_is_found_as_it_is_written(world: World) -> None:
    """A database may not know the other case of every letter."""
    for value in ("İzmir", "Ștefan", "Ốc", "µm", "ﬁle", "Երևան"):
        await world.create(tags={"shop.city": value})
        for text in (value[:2], f"shop.city = {value}"):
            (found,) = (await world.execution.list_tags(text=text)).tags
            assert (found.tag, found.count) == (f"shop.city={value}", 1)
