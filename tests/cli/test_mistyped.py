"""Names that exist from first use, mistyped."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from flowfabric.cli.fitting import misfit
from tests.cli.running import APP, TIMEOUT_S, Dev, answer, dev, flowfabric


@pytest.mark.parametrize("verb", ["pause", "resume", "drain", "disable"])
def test_a_lane_that_nobody_used_is_refused(running: Dev, verb: str) -> None:
    """A mistyped lane is not made: the nearest one is named, and `--new` is for one that is yet to be used."""
    done = flowfabric("lane", verb, "deefault", cwd=running.folder)
    assert (done.returncode, "did you mean default?" in done.stderr, "--new" in done.stderr) == (
        4,
        True,
        True,
    )
    assert "deefault" not in {lane["lane"] for lane in answer("lane", "list", cwd=running.folder)["lanes"]}


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("submit", "gret"), "until one does; did you mean greet?"),
        (("submit", "refuse", "--lane", "defaultt"), "did you mean default?"),
        (("submit", "refuse", "--lane", "shut"), "queue shut is paused"),
        (("submit", "refuse", "--priority", "10000"), "its priority is 9000"),
        (("list", "--kind", "greeet"), "no runs match; did you mean greet?"),
        (("list", "--lane", "deefault"), "no runs match; did you mean default?"),
    ],
)
def test_what_may_be_mistyped_is_said(running: Dev, arguments: tuple[str, ...], says: str) -> None:
    """A name that nobody uses, and a value that counts as another, are noticed when they are given."""
    if "shut" in arguments:
        answer("lane", "pause", "shut", "--new", cwd=running.folder)
    done = flowfabric(*arguments, cwd=running.folder)
    assert (done.returncode, says in done.stderr) == (0, True), done.stderr


def test_an_input_that_does_not_fit_is_not_submitted(running: Dev) -> None:
    """What no handler of these types takes is refused with the argument's name, unless it is for another version."""
    for given, says in (
        ("{}", "it lacks name"),
        ('{"name": 5}', "name is 5, and should be text"),
        ('{"nme": "x"}', "there is no nme; did you mean name?"),
    ):
        done = flowfabric("submit", "greet", "--input", given, cwd=running.folder)
        assert (done.returncode, says in done.stderr) == (2, True), done.stderr
        timed = flowfabric("schedule", "set", "greet", "@yearly", "--input", given, cwd=running.folder)
        assert (timed.returncode, says in timed.stderr) == (2, True), timed.stderr
    assert flowfabric("submit", "greet", "--unchecked", cwd=running.folder).returncode == 0


def test_shown_arguments_become_tags_unless_there_is_a_key(tmp_path: Path) -> None:
    """A submit by name is found by the arguments that its task shows; one with a key stays safe to repeat."""
    app = APP.replace("retries=2,", 'show=["name"], retries=2,')
    with dev(tmp_path, app=app):
        submit = ("submit", "greet", "--input", '{"name": "Ada"}')
        plain = answer(*submit, cwd=tmp_path)
        keyed = answer(*submit, "--key", "k", "--unchecked", cwd=tmp_path)
        assert answer(*submit, "--key", "k", cwd=tmp_path)["execution_id"] == keyed["execution_id"]
        found = answer("list", "--tag", "input.name=Ada", cwd=tmp_path)["executions"]
        assert [run["execution_id"] for run in found] == [plain["execution_id"]]


@pytest.mark.parametrize(
    ("schema", "fits", "misfits"),
    [
        ({"type": "integer"}, [1, 2.0], [True, "1", 1.5, None]),
        ({"type": "string", "format": "date-time"}, ["2026-01-01", 5], []),
        ({"anyOf": [{"type": "string"}, {"type": "null"}]}, ["a", None], [1]),
        ({"type": "array", "items": {"$ref": "#/$defs/Row"}}, [[{"a": 1}], []], [[{}], [{"a": ""}], {}]),
        ({"$ref": "#/$defs/Model"}, [{"n": "5"}], []),
        ({"type": "object", "additionalProperties": {"type": "number"}}, [{"x": 1}], [{"x": "1"}]),
        ({"enum": ["a", "b"]}, ["a"], ["c"]),
        ({}, [1, "x", None], []),
    ],
)
def test_only_what_no_handler_takes_is_a_misfit(
    schema: dict[str, Any], fits: list[Any], misfits: list[Any]
) -> None:
    """JSON schemas as msgspec writes them are held to; models of pydantic read more than theirs say."""
    types = {
        "Row": {
            "title": "Row",
            "type": "object",
            "properties": {"a": {"type": "integer"}},
            "required": ["a"],
        },
        "Model": {"title": "Model", "type": "object", "properties": {"n": {"title": "N", "type": "integer"}}},
    }
    assert not [value for value in fits if misfit(value, schema, types, "x") is not None]
    assert not [value for value in misfits if misfit(value, schema, types, "x") is None]


@pytest.mark.parametrize("command", [("cancel",), ("rerun",), ("priority", "5")])
def test_without_arguments_an_id_is_asked_for(running: Dev, command: tuple[str, ...]) -> None:
    """Who names neither an execution nor a filter is told how to name one."""
    done = flowfabric(*command, cwd=running.folder)
    assert done.returncode == 2 and "which run?" in done.stderr
    assert f"flowfabric {' '.join(command)} ID" in done.stderr


def test_states_and_times_as_people_say_them(running: Dev) -> None:
    """The words of the dashboard, and times that are lengths or dates, find the same executions."""
    made = answer("submit", "sleep", "-i", '{"seconds": 60}', cwd=running.folder)["execution_id"]
    wait_until(lambda: made in listed(running, "--state", "active"))
    assert made in listed(running, "--state", "Running", "--since", "1h", "--kind", "sleep")
    assert made in listed(running, "--since", "2020-01-31")
    assert made not in listed(running, "--since", "0s")
    assert "no time" in flowfabric("list", "--since", "soon", cwd=running.folder).stderr
    done = answer("cancel", "--state", "running", "--since", "10m ago", "--kind", "sleep", cwd=running.folder)
    assert done["changed"] == 1


def listed(running: Dev, *options: str) -> list[str]:
    """List ids."""
    return [each["execution_id"] for each in answer("list", *options, cwd=running.folder)["executions"]]


def wait_until(is_so: Callable[[], bool]) -> None:
    """Look again until something is so."""
    deadline = time.monotonic() + TIMEOUT_S
    while not is_so():
        assert time.monotonic() < deadline


def test_a_refused_tag_is_named_with_one_that_works(running: Dev) -> None:
    """Keys without a dot, or with capitals, are refused with what to write instead."""
    for key in ("tenant", "Tenant"):
        done = flowfabric("submit", "refuse", "--tag", f"{key}=a", cwd=running.folder)
        assert f"instead of '{key}', write app.tenant" in done.stderr


@pytest.mark.parametrize(
    "words", [("list", "--server"), ("list", "--store"), ("migrate", "--plan", "--store")]
)
def test_an_empty_url_gets_a_warning(running: Dev, words: tuple[str, ...]) -> None:
    """A script's unset variable leads to the default store."""
    done = flowfabric(*words, "", cwd=running.folder)
    assert done.returncode == 0 and f"{words[-1]} is empty" in done.stderr
    assert "is empty" not in flowfabric(*words[:-1], cwd=running.folder).stderr
