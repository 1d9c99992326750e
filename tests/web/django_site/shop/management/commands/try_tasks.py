"""Enqueues tasks as the shop does, and reads what became of them."""

import faulthandler
import json
import threading
import time
from datetime import datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
from django.conf import settings
from django.core.management import load_command_class
from django.core.management.base import BaseCommand
from django.db import InternalError, connection, transaction
from django.test import RequestFactory, override_settings
from django.utils import timezone

from flowfabric.client.blocking import BlockingRun
from flowfabric.contract.errors import ResourceExhausted
from flowfabric.django.interface import TaskResult, TaskResultDoesNotExist
from shop import jobs, tasks, views
from shop.models import Order


def ended(task, result_id: str) -> TaskResult:
    """Wait for the end of a task."""
    while not (result := task.get_result(result_id)).is_finished:
        time.sleep(0.02)  # sleeps: another process runs it
    return result


def signals_of(result_id: str) -> list[list[object]]:
    """Wait for `task_finished` of a task, and return all that came."""
    while True:
        lines = Path("finished").read_text().split("\n")[:-1] if Path("finished").exists() else []
        if found := [each[1:] for each in map(json.loads, lines) if each[0] == result_id]:
            return found
        time.sleep(0.02)  # sleeps: another process sends it


def wait_until_held(run) -> None:
    """Wait until a limit keeps a run from starting."""
    while not ((seen := run.describe()).waiting and seen.waiting.limits):
        assert seen.completed_at_ms is None, seen
        time.sleep(0.02)  # sleeps: another process claims it


class Command(BaseCommand):
    """Fails with the first thing that is not as it should be."""

    def handle(self, **options: object) -> None:
        faulthandler.dump_traceback_later(50, exit=True)  # shows the wait that never ends
        with connection.schema_editor() as editor:
            editor.create_model(Order)
        self.place()
        self.roll_back()
        self.share_connections()
        self.look()
        self.look_during_a_rerun()
        self.look_at_others()
        self.end_in_every_way()
        self.count_by_arguments()
        self.look_outside_of_tasks()
        self.enqueue_before_any_worker()
        self.fail_as_django_does()
        self.change_the_backend()
        self.allow_any_queue()
        self.stdout.write("all is well")

    def place(self) -> None:
        answer = views.place(RequestFactory().post("/", {"item": "tea"}))
        result = ended(tasks.ship, json.loads(answer.content)["task"])
        assert (result.return_value, result.args, result.attempts) == ("order 1 is on its way", [1], 1), (
            result
        )

    def share_connections(self) -> None:
        """Requests share one client of the store. Tasks do not disturb each other's connections to the database."""
        users = (tasks.reads_on, tasks.outlasts_its_connections, tasks.tries_again)
        results = [ended(each, each.enqueue().id) for each in users]
        assert not any(each.errors for each in results), [
            error.traceback[-90:] for each in results for error in each.errors
        ]
        clients = {tasks.ship.get_backend().client}
        request = threading.Thread(target=lambda: clients.add(tasks.ship.get_backend().client))
        request.start()
        request.join()
        (client,) = clients
        client.close()
        assert tasks.reads_on.get_result(results[0].id).return_value == 1
        client = tasks.ship.get_backend().client
        with override_settings(TASKS=settings.TASKS):
            assert tasks.ship.get_backend().client is not client

    def roll_back(self) -> None:
        with transaction.atomic():
            lost = tasks.ship.enqueue(2)
            transaction.set_rollback(True)
        try:
            tasks.ship.get_result(lost.id)
        except TaskResultDoesNotExist:
            return
        raise AssertionError("what was rolled back is there")

    def look(self) -> None:
        failed = ended(tasks.fails, tasks.fails.enqueue("no stamps").id)
        assert [each.exception_class for each in failed.errors] == [ValueError] * 2, failed.errors
        assert "raise ValueError(text)" in failed.errors[0].traceback, failed.errors
        seen = ended(tasks.sees, tasks.sees.enqueue(number=4).id)
        assert seen.return_value == [1, True, 8], seen
        assert signals_of(seen.id) == [["SUCCESSFUL", "SUCCESSFUL", [1, True, 8]]]
        later = tasks.ship.using(run_after=timezone.now() + timedelta(days=1), priority=-100).enqueue(3)
        assert tasks.ship.get_result(later.id).status == "READY"
        assert tasks.ship.get_backend().client.run(later.id).describe().priority == 0

    def look_during_a_rerun(self) -> None:
        """A result does not have the attempts of one end and the value of the next."""
        first = ended(tasks.sees, tasks.sees.enqueue(number=4).id)
        read_attempts = BlockingRun.attempts

        def rerun_after(run: BlockingRun) -> object:
            attempts = read_attempts(run)
            run.rerun(expected_replay_count=0)
            run.result()
            return attempts

        with patch.object(BlockingRun, "attempts", rerun_after):
            seen = tasks.sees.get_result(first.id)
        assert (seen.attempts, seen.return_value[0]) == (2, 2), (seen.attempts, seen.return_value)

    def look_at_others(self) -> None:
        """Runs of schedules have results and Django's default priority. Only a missing result "does not exist"."""
        backend = tasks.greet.get_backend()
        run = backend.client.schedules.trigger(tasks.greet.module_path)
        assert (ended(tasks.greet, run.id).args, run.describe().priority) == ([], 100)
        for other in ("no id", backend.client.submit("json.dumps").id):
            with pytest.raises(TaskResultDoesNotExist):
                backend.get_result(other)
        with (
            patch.object(type(run), "describe", side_effect=ResourceExhausted),
            pytest.raises(ResourceExhausted),
        ):
            backend.get_result(run.id)

    def end_in_every_way(self) -> None:
        """`task_finished` comes once, with the end that the store has."""
        raised = {
            "retried": "PermanentError",
            "misuse": "Misuse",
            "large": "Exception",
            "quoting": "OutOfStock",
            "group": "ExceptionGroup",
            "exit": "SystemExit",
        }
        expected = [(tasks.ends.enqueue(how), name) for how, name in raised.items()]
        for result, name in [*expected, (tasks.overruns.enqueue(), "TimeoutError")]:
            errors = ended(result.task, result.id).errors
            assert errors[-1].exception_class.__name__ == name, (result, errors)
            assert signals_of(result.id) == [["FAILED", "FAILED", name]], (result, signals_of(result.id))
        assert signals_of(tasks.apart.enqueue().id) == [["SUCCESSFUL", "SUCCESSFUL", "in a process"]]

    def count_by_arguments(self) -> None:
        """Limits find an argument however it was passed. Results have the options of their own run."""
        first = tasks.bill.using(queue_name="mail", priority=7).enqueue(1, "acme")
        result = ended(tasks.bill, first.id)
        assert result.return_value == [1, "acme", "mail", 7, True], result
        assert (result.args, result.kwargs) == ([1, "acme"], {}), result
        assert (result.task.queue_name, result.task.priority, tasks.bill.priority) == ("mail", 7, 0)
        ended(tasks.bill, tasks.bill.enqueue(2).id)
        client = tasks.bill.get_backend().client
        for held in (tasks.bill.enqueue(3, customer="acme"), tasks.bill.enqueue(4, "walk-in")):
            wait_until_held(client.run(held.id))
        by_name = client.submit(tasks.bill.module_path, order=5, customer="other")
        assert ended(tasks.bill, by_name.id).return_value[:2] == [5, "other"]
        by_form = client.submit(tasks.bill.module_path, args=[6], kwargs={}, order=None, customer="typed")
        assert ended(tasks.bill, by_form.id).return_value[:2] == [6, "typed"]
        client.budgets.set("tokens", {"tokens": 10}, per="customer")
        for customer in (1, 2):
            ended(tasks.summarize, tasks.summarize.enqueue(customer, "long " * 100).id)
        wait_until_held(client.run(tasks.summarize.enqueue(text="", customer=2).id))

    def look_outside_of_tasks(self) -> None:
        """The worker has the tasks of views, and the queues of all backends of its store."""
        assert ended(jobs.count, jobs.count.enqueue("a", "b").id).return_value == 2
        assert "counting ('a', 'b')" in Path("shop.log").read_text(), "the setting LOGGING counts"
        client = jobs.count.get_backend().client
        assert ended(jobs.count, client.submit("shop.gone.count", args=["a"]).id).return_value == 1
        with override_settings(USE_TZ=False):
            later = jobs.count.using(run_after=datetime(2100, 1, 1, 9)).enqueue()
        assert client.run(later.id).describe().waiting.until_ms == 4_102_444_800_000

    def enqueue_before_any_worker(self) -> None:
        """A run has the options of its task, also where no worker has published them."""
        result = tasks.ship.using(backend="far", queue_name="far").enqueue(1)
        policy = result.task.get_backend().client.run(result.id).describe().policy
        assert policy.retry_policy and policy.retry_policy.max_retries == 3, policy
        assert policy.timeout_policy.attempt_timeout_ms == 300_000, policy

    def fail_as_django_does(self) -> None:
        """Whoever repeats transactions catches the errors of `django.db`, not those of its driver."""
        with pytest.raises(InternalError, match="read-only"), transaction.atomic():
            connection.cursor().execute("SET TRANSACTION READ ONLY")
            tasks.ship.enqueue(1)

    def change_the_backend(self) -> None:
        """The worker has tasks that are declared for a backend of another kind."""
        moved = tasks.moves.using(backend="default").enqueue()
        assert moved.task.get_backend().client.run(moved.id).describe().kind_known
        assert signals_of(moved.id) == [["SUCCESSFUL", "SUCCESSFUL", "moved"]]

    def allow_any_queue(self) -> None:
        """A backend without QUEUES has those of its tasks served, beside the QUEUES of others."""
        with (
            patch.object(tasks.ship.get_backend(), "queues", set()),
            patch("flowfabric.django.management.commands.flowfabric.main") as main,
        ):
            load_command_class("flowfabric.django", "flowfabric").handle("worker")
        assert main.call_args.args[0][3::2] == ["bulk", "default", "mail"], main.call_args
