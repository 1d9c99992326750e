"""A name that is also a word of a route reaches its schedule, budget, quota, queue or worker."""

from flowfabric import connect
from flowfabric.contract.operations import OPERATIONS
from flowfabric.server.routing import Router

ROUTES = [route for operation in OPERATIONS.values() for route in operation.routes]
WORDS = {word for route in ROUTES for word in route.path.split("/") if word[:1].isalpha()}


def test_no_word_hides_a_name():
    router = Router()
    for route in ROUTES:
        for word in WORDS if not {"execution_id", "flow_id"} & {*route.fields} else ():
            names = dict.fromkeys(route.fields, word)
            endpoint, found = router.find(route.method, route.path.format(**names).encode())
            assert (endpoint.route, found) == (route, names)


async def test_a_schedule_that_is_called_publish(site):
    async with connect(site.url) as ff:
        await ff.schedules.set("publish", "@yearly")
        assert (await ff.schedules.pause("publish")).is_paused
        assert await ff.schedules.delete("publish")
