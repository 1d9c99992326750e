"""Any filters and order find the same runs, also if a page may look at only a few of them."""

from random import Random

from flowfabric.contract import limits
from tests.conformance.world import World

FIELDS = {"namespace": ("default", "shop"), "lane": ("a", "b"), "kind": ("k", "l"), "creator": ("me", "you")}
STATES = ("waiting", "delayed", "active", "completed", "failed", "cancelled")


async def make_run(world, chance, number):
    """Return the id of a new run and its facts."""
    fields = {name: chance.choice(values) for name, values in FIELDS.items()}
    state, customer, category = chance.choice(STATES), chance.choice("xy"), chance.choice("cd")
    more = {"tags": {"app.customer": customer}, "priority": number}
    if state in ("active", "completed", "failed"):
        run = await world.create(**fields, **more)
        lease = await world.claim_one(namespace=fields["namespace"], lanes=(fields["lane"],))
        if state == "completed":
            await world.execution.complete(lease)
        elif state == "failed":
            await world.execution.fail(lease, failure_class="permanent", category=category)
    else:
        run = await world.create(
            **fields, **more, delay_until_ms=2 * world.now_ms if state == "delayed" else None
        )
        if state == "cancelled":
            await world.execution.cancel(run)
    facts = {"tag": f"app.customer={customer}", "category": category if state == "failed" else None}
    return run, fields | facts | {"state": state, "at_ms": world.now_ms}


async def test_filters_in_any_combination(world: World, monkeypatch) -> None:
    chance, runs = Random(1), []
    for number in range(40):
        runs.append(await make_run(world, chance, number))
        world.clock.advance(chance.choice((1, 7_000)))
    monkeypatch.setattr(limits, "LIST_LOOKED_AT_MAX", 6)
    choices = FIELDS | {"tag": ("app.customer=x", "app.customer=y"), "category": "cd"}
    for _ in range(60):
        equal = {name: chance.choice(values) for name, values in choices.items() if chance.random() < 0.2}
        states = tuple(chance.sample(STATES, chance.choice((0, 0, 1, 2, 3))))
        times = sorted(facts["at_ms"] for _, facts in chance.sample(runs, 2))
        since, until = (chance.choice((None, each)) for each in times)
        expected = [
            run
            for run, facts in runs
            if equal.items() <= facts.items()
            and facts["state"] in (states or STATES)
            and (since or 0) <= facts["at_ms"] < (until or world.now_ms)
        ]
        order = chance.choice(("oldest", "newest"))
        query = equal | {
            "states": states,
            "created_from_ms": since,
            "created_before_ms": until,
            "order": order,
        }
        found = await world.pages("execution.list", "executions", limit=chance.choice((2, 50)), **query)
        assert [each.execution_id for each in found] == expected[:: 1 if order == "oldest" else -1], query
