"""Encrypted payloads: no store and no bucket has a word of them, and everything works as without."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

import flowfabric
from flowfabric import App, Client, Context, Outcome
from flowfabric.contract import limits
from flowfabric.contract.errors import Corrupt, IdempotencyConflict
from flowfabric.contract.execution import ExecutionDescribe, ExecutionReadContext, ExecutionReadResult
from flowfabric.contract.relations import MERGED_TAG
from flowfabric.contract.step import FORGOTTEN, StepList, StepSumModels
from flowfabric.payloads.codec import PayloadCodec
from flowfabric.payloads.keys import Keys, new_key
from flowfabric.payloads.settings import KEYS, PLACE, payload_codec
from flowfabric.payloads.stores import behind
from flowfabric.worker import Worker
from tests.payloads.conftest import working, write_keys as write
from tests.worker.rig import opened, until

SECRET = "Erna Muster, 4 Rue du Lac"
app = App("encrypted")


@app.task(retries=3)
async def written(ctx: Context, name: str, times: int = 1) -> dict[str, str]:
    letter = await ctx.step("letter", lambda: f"Dear {name}" * times)
    await ctx.stream({"so far": letter[:1_000]})
    await ctx.stream({"to": {"name": name}, "left": 2}, mode="summary")
    await ctx.progress(50, f"wrote to {name}")
    ctx.log.info("written", to=name)
    answer = await ctx.wait_for_signal("answer", timeout="1m")
    await ctx.sleep("a moment", "10ms")
    return {"letter": letter, "answer": answer.value}


@app.task
async def told(ctx: Context, name: str) -> list[Any]:
    one = await ctx.call(shouted, name)
    several = await ctx.map(shouted, [name, one])
    found = await ctx.map(failing, [name, ""], return_exceptions=True)
    return [one, *several, str(found[0]), found[1]]


@app.task
async def shouted(name: str) -> str:
    return name.upper()


@app.task(retries=0)
async def failing(name: str) -> int:
    if name:
        raise ValueError(f"nobody called {name}")
    return 1


undone: list[str] = []


@app.task(retries=0)
async def refused(ctx: Context, name: str) -> None:
    try:
        await ctx.step("ask", failing.function, name)
    except flowfabric.StepFailed as failed:
        message = failed.message
        await ctx.undo("ask", lambda: undone.append(message))
        raise


def shows_secret(data: bytes) -> bool:
    """Look for the secret in clear and in Base64. A short word of it would occur in a ciphertext by chance."""
    texts = (SECRET.encode(), SECRET.upper().encode())
    parts = [text[shift : shift + 9] for text in texts for shift in range(3)]
    return any(part in data or b64encode(part) in data for part in parts)


async def has_a_word(folder: Path) -> list[str]:
    """Return which files and values outside of the store have something of the secret."""
    found = {
        str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "keys"
    }
    codec = payload_codec()
    if codec is not None and codec.large is not None:
        storage = codec.large.storage
        async for run in storage.folders():
            for name in await storage.files(run):
                path = f"{run}/{name}"
                found[path] = b"".join([bytes(piece) async for piece in storage.read(path)])
    assert found
    return [path for path, data in found.items() if shows_secret(data)]


async def first_seen(ff: flowfabric.Client, run_id: Any) -> bytes:
    """Return a run's input as its store has it."""
    inner: Any = ff.stores.inner  # pyright: ignore
    return (await inner.execution.read_context(ExecutionReadContext(execution_id=run_id))).input.data


async def test_a_client_of_open_stores_encrypts(keys: Path, tmp_path: Path) -> None:
    async with opened(f"sqlite:///{tmp_path / 'store.db'}") as (_, backend), Worker(backend, app):
        assert await (await Client(backend).submit(shouted, SECRET)).result(timeout=20) == SECRET.upper()
    assert await has_a_word(tmp_path) == []


async def test_no_store_has_a_word(store: str, keys: Path, tmp_path: Path) -> None:
    async with working(store, app, tmp_path) as ff:
        for times in (1, 20_000):  # the second letter is kept outside of the store
            run = await ff.submit(written, SECRET, times)
            await run.signal("answer", f"from {SECRET}")
            found = await run.result(timeout="60s")
            assert found == {"letter": f"Dear {SECRET}" * times, "answer": f"from {SECRET}"}
            frames = [frame.value async for frame in run.stream()]
            assert frames[0]["so far"][:9] == "Dear Erna"
            assert frames[1] == {"to": {"name": SECRET}, "left": 2}
            assert SECRET in str(await run.describe()), "the progress"
            assert not shows_secret(await first_seen(ff, run.id))
        run = await ff.submit(told, SECRET)
        found = await run.result(timeout="60s")
        assert found[:3] == [SECRET.upper()] * 3 and found[4] == 1
        assert f"ValueError: nobody called {SECRET}" in found[3]
        run = await ff.submit(failing, SECRET)
        with pytest.raises(flowfabric.TaskFailed, match="ValueError: nobody called Erna"):
            await run.result(timeout="60s")
        (attempt,) = await run.attempts()
        assert attempt.failure is not None and SECRET in (attempt.failure.traceback or "")
    assert await has_a_word(tmp_path) == []


async def test_failures_that_are_kept_for_an_undoing(keys: Path, tmp_path: Path) -> None:
    """They are no note of the worker, as those are stored in clear."""
    undone.clear()
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        run = await ff.submit(refused, SECRET)
        await until(lambda: bool(undone))
        stored = (await ff.stores.inner.step.list(StepList(execution_id=run.id))).steps
        assert await run.steps() == []
    assert undone == [f"ValueError: nobody called {SECRET}"]
    (forgotten,) = (step for step in stored if step.name.startswith(FORGOTTEN))
    assert b"outcome" not in forgotten.payload.data


@pytest.mark.parametrize("merged_bytes_max", [limits.MERGED_BYTES_MAX, 300])
async def test_workflows_pass_results_on(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, merged_bytes_max: int
) -> None:
    """Whether the server puts the results together, or the worker, as they are too large for one answer."""
    monkeypatch.setattr(limits, "MERGED_BYTES_MAX", merged_bytes_max)
    flows = App("flows")

    @flows.task
    async def found(name: str) -> dict[str, str]:
        return {"name": name}

    @flows.task(retries=0)
    async def unsure(name: str) -> int:
        if name:
            raise ValueError(f"nobody called {name}")
        return 1

    @flows.task
    async def joined(people: list[dict[str, str]], greeting: str) -> str:
        return greeting + ",".join(each["name"] for each in people)

    @flows.task
    async def counted(sizes: list[Outcome[int]]) -> list[str]:
        return [each.failed.message if each.failed is not None else str(each.value) for each in sizes]

    async with working(f"sqlite:///{tmp_path / 'store.db'}", flows, tmp_path) as ff:
        people = flows.workflow("letters").map(found, [SECRET, "x"])
        assert await (await ff.submit(people)).result(timeout="60s") == [{"name": SECRET}, {"name": "x"}]
        flow = flows.workflow("letters")
        run = await ff.submit(flow.add(joined, flow.map(found, [SECRET, "x"]).result, "Dear "))
        assert await run.result(timeout="60s") == f"Dear {SECRET},x"
        flow = flows.workflow("some-fail")
        sizes = flow.map(unsure, ["", SECRET], return_exceptions=True)
        run = await ff.submit(flow.add(counted, sizes.result))
        assert await run.result(timeout="60s") == ["1", f"ValueError: nobody called {SECRET}"]
    assert await has_a_word(tmp_path) == []


async def test_results_of_other_runs_stay_encrypted(store: str, keys: Path, tmp_path: Path) -> None:
    """Anybody who may submit a task can give it an encrypted result, and the tag of those that depend on others."""
    flows = App("flows")

    @flows.task
    async def found(name: str) -> str:
        return name

    @flows.task(retries=0)
    async def repeated(name: Any, other: Any = None) -> Any:
        return [name, other]

    async with working(store, flows, tmp_path) as ff:
        run = await ff.submit(found, SECRET)
        assert await run.result(timeout="60s") == SECRET
        inner: Any = ff.stores.inner  # pyright: ignore
        end = await inner.execution.read_result(ExecutionReadResult(execution_id=run.id))
        taken = json.loads(end.result.data)
        with pytest.MonkeyPatch.context() as without_codec:
            for name in (KEYS, PLACE):
                without_codec.delenv(name)
            outsider = Client(inner)
        flow = flows.workflow("letters")
        for given in (
            await outsider.submit("repeated", name=taken, tags={MERGED_TAG: "merged"}),
            await outsider.submit(flow.add(repeated, taken, flow.add(found, "x").result)),
        ):
            with pytest.raises(flowfabric.TaskFailed):
                await given.result(timeout="60s")
            (*_, failed) = [info async for info in ff.list(task="repeated", state="failed")]
            assert "not where it belongs" in str((await ff.run(failed.execution_id).attempts())[-1].failure)


async def test_workflows_hand_on_what_no_server_reads(
    store: str, keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flows = App("flows")

    @flows.task
    async def found(name: str) -> dict[str, str]:
        return {"name": name, "more": name * 10_000}

    @flows.task
    async def joined(people: list[dict[str, str]], greeting: str) -> str:
        return greeting + ",".join(each["name"] + str(len(each["more"])) for each in people)

    async with working(store, flows, tmp_path) as ff:
        flow = flows.workflow("letters")
        people = [flow.add(found, name).result for name in (SECRET, "x")]
        last = flow.add(joined, people, SECRET)
        run = await ff.submit(last, idempotency_key="k")
        assert await run.result(timeout="60s") == f"{SECRET}{SECRET}250000,x10000"
        write(keys, f"{new_key('two')}\n{keys.read_text()}", monkeypatch)
        assert (await ff.submit(last, idempotency_key="k")).id == run.id
    assert await has_a_word(tmp_path) == []


async def test_keys_are_replaced_while_runs_go_on(
    store: str, keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with working(store, app, tmp_path) as ff:
        runs = [await ff.submit(written.using(idempotency_key="k"), SECRET, 20_000)]
        while not await runs[0].steps():  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # sleeps: a worker runs the step
        former = keys.read_text()
        write(keys, f"{new_key('two')}\n{former}", monkeypatch)
        runs.append(await ff.submit(written.using(idempotency_key="k"), SECRET, 20_000))
        assert runs[1].duplicate and runs[1].id == runs[0].id
        with pytest.raises(IdempotencyConflict):
            await ff.submit(written.using(idempotency_key="k"), f"{SECRET}!", 20_000)
        runs[1] = await ff.submit(written, SECRET)
        for run in runs:
            await run.signal("answer", "yes")
            assert (await run.result(timeout="60s"))["answer"] == "yes"
        seen = [await first_seen(ff, run.id) for run in runs]
        assert b'"one:' in seen[0] and b'"two:' in seen[1]
        write(keys, keys.read_text().splitlines()[0], monkeypatch)
        assert (await runs[1].result())["answer"] == "yes"
        with pytest.raises(Corrupt, match="the key 'one', which this program does not have"):
            await runs[0].result()


async def test_a_long_attempt_keeps_its_key_on_a_busy_worker(keys: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("flowfabric.payloads.keys.RUNS_KNOWN_MAX", 1)
    busy, begun, may_end = App("busy"), asyncio.Event(), asyncio.Event()

    @busy.task
    async def work(is_long: bool) -> str:
        begun.set()
        if is_long:
            await may_end.wait()
        return SECRET

    async with working(f"sqlite:///{tmp_path / 'store.db'}", busy, tmp_path) as ff:
        run = await ff.submit(work, is_long=True)
        await begun.wait()
        write(keys, f"{new_key('two')}\n{keys.read_text()}", monkeypatch)
        await (await ff.submit(work, is_long=False)).result()
        may_end.set()
        await run.result()
        stored = await ff.stores.inner.execution.read_result(ExecutionReadResult(execution_id=run.id))
    assert b'"one:' in stored.result.data


async def test_encryption_begins_while_runs_go_on(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        run = await ff.submit(written.using(idempotency_key="k"), "before")
        while await run.state() != "suspended":  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # sleeps: a worker runs the step
    write(tmp_path / "keys", new_key("one"), monkeypatch)
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        assert (await ff.submit(written.using(idempotency_key="k"), "before")).duplicate
        await ff.run(run.id).signal("answer", SECRET)
        found = await ff.run(run.id).result(timeout="60s")
        assert found == {"letter": "Dear before", "answer": SECRET}
    assert await has_a_word(tmp_path) == []


async def test_a_worker_without_the_key_leaves_it_to_others(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"sqlite:///{tmp_path / 'store.db'}"
    async with flowfabric.connect(url) as ff:
        run = await ff.submit(shouted, SECRET)
    mine = keys.read_text()
    write(tmp_path / "others", new_key("other"), monkeypatch)
    async with working(url, app, tmp_path) as ff:
        while "attempt_handed_back" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.05)  # sleeps: a worker looks at it
        assert await ff.run(run.id).state() not in ("failed", "completed")
    write(keys, mine, monkeypatch)
    async with working(url, app, tmp_path) as ff:
        assert await ff.run(run.id).result(timeout="60s") == SECRET.upper()


@pytest.mark.parametrize("place", [None, "another"])
async def test_a_worker_without_the_place_leaves_it_to_others(
    folder: Path,
    keys: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    place: str | None,
) -> None:
    """Also if it has the keys, or another place."""
    url = f"sqlite:///{tmp_path / 'store.db'}"
    text = SECRET * 10_000
    async with flowfabric.connect(url) as ff:
        run = await ff.submit(shouted, text)
    monkeypatch.delenv("FLOWFABRIC_PAYLOADS")
    if place is not None:
        (tmp_path / place).mkdir()
        monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(tmp_path / place))
    async with working(url, app, tmp_path) as ff:
        while "attempt_handed_back" not in caplog.text:
            assert await ff.run(run.id).state() not in ("failed", "completed")
            await asyncio.sleep(0.05)  # sleeps: a worker looks at it
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(folder))
    async with working(url, app, tmp_path) as ff:
        assert await ff.run(run.id).result(timeout="60s") == text.upper()


async def test_a_signal_with_a_newer_key_waits_for_a_worker_that_has_it(
    keys: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Clients may get a new key before the workers."""
    former = keys.read_text()
    newer = tmp_path / "newer"
    newer.write_text(f"{new_key('two')}\n{former}")
    newer.chmod(0o600)
    async with working(f"sqlite:///{tmp_path / 'store.db'}", app, tmp_path) as ff:
        run = await ff.submit(written, SECRET)
        while await run.state() != "suspended":  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # sleeps: a worker runs the step
        inner: Any = ff.stores.inner  # pyright: ignore
        other = flowfabric.Client(behind(PayloadCodec(keys=Keys(newer)), inner))
        await other.run(run.id).signal("answer", "yes")
        # The log line comes before the worker writes the reason, and the delay after it.
        while "attempt_handed_back" not in caplog.text or await run.state() != "delayed":  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # sleeps: a worker hands it back
        progress = (await inner.execution.describe(ExecutionDescribe(execution_id=run.id))).progress
        assert "the key 'two', which this program does not have" in str(progress), (
            "people without keys read why"
        )
        newer.replace(keys)
        assert (await run.result(timeout="60s"))["answer"] == "yes"
        assert len(await run.attempts()) == 1


async def test_a_client_without_the_key_says_so(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite:///{tmp_path / 'store.db'}"
    async with working(url, app, tmp_path) as ff:
        run = await ff.submit(shouted, SECRET)
        await run.result(timeout="60s")
    monkeypatch.delenv("FLOWFABRIC_PAYLOAD_KEYS")
    async with flowfabric.connect(url) as ff:
        for read in (ff.run(run.id).result, ff.run(run.id, shouted).result, ff.run(run.id).input):
            with pytest.raises(Corrupt, match="give it the FLOWFABRIC_PAYLOADS and FLOWFABRIC_PAYLOAD_KEYS"):
                await read()
        plain = await ff.submit("any", value={"$flowfabric": 5})
        assert await plain.input() == {"value": {"$flowfabric": 5}}


async def test_limits_and_token_counts_read_what_they_need(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS_READABLE", "tenant")
    limited = App("limited")

    @limited.task(max_running=1, per="tenant")
    async def served(ctx: Context, tenant: str, name: str) -> str:
        answer = {"model": "m-1", "content": name, "usage": {"input_tokens": 7, "output_tokens": 5}}
        return f"{tenant}: {(await ctx.step('ask', lambda: answer))['content']}"

    async with working(f"sqlite:///{tmp_path / 'store.db'}", limited, tmp_path) as ff:
        run = await ff.submit(served, "acme", SECRET)
        assert await run.result(timeout="60s") == f"acme: {SECRET}"
        data = await first_seen(ff, run.id)
        assert b'"tenant":"acme"' in data and not shows_secret(data)
        total = (await ff.stores.step.sum_models(StepSumModels())).total
        assert (total.input_tokens, total.output_tokens) == (7, 5)
        (step,) = (await ff.stores.step.list(StepList(execution_id=run.id))).steps
        assert step.model is not None and step.model.model == "m-1"


async def test_a_step_that_does_not_fit_fails_for_good(keys: Path, tmp_path: Path) -> None:
    growing = App("growing")

    @growing.task(retries=5)
    async def grown(ctx: Context) -> int:
        return len(await ctx.step("large", lambda: "x" * 800_000))

    @growing.task(retries=5)
    async def returned(ctx: Context) -> str:
        return "x" * 800_000

    async with working(f"sqlite:///{tmp_path / 'store.db'}", growing, tmp_path) as ff:
        for task in (grown, returned):
            run = await ff.submit(task)
            with pytest.raises(flowfabric.TaskFailed, match=r"783360.*set FLOWFABRIC_PAYLOADS"):
                await run.result(timeout="60s")
            assert len(await run.attempts()) == 1
