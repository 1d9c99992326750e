"""Enqueues tasks as the shop does, and reads what became of them."""

import json
import time
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.core.management.base import BaseCommand
from django.db import connection, transaction
from django.test import RequestFactory
from django.utils import timezone

from flowfabric.contract.errors import ResourceExhausted
from flowfabric.django.interface import TaskResult, TaskResultDoesNotExist
from shop import tasks, views
from shop.models import Order


def ended(task, result_id: str) -> TaskResult:
    """Wait for the end of a task."""
    while not (result := task.get_result(result_id)).is_finished:
        time.sleep(0.02)  # sleeps: another process runs it
    return result


class Command(BaseCommand):
    """Fails with the first thing that is not as it should be."""

    def handle(self, **options: object) -> None:
        with connection.schema_editor() as editor:
            editor.create_model(Order)
        self.place()
        self.roll_back()
        self.look()
        self.look_at_others()
        self.stdout.write("all is well")

    def place(self) -> None:
        answer = views.place(RequestFactory().post("/", {"item": "tea"}))
        result = ended(tasks.ship, json.loads(answer.content)["task"])
        assert (result.return_value, result.args, result.attempts) == ("order 1 is on its way", [1], 1), (
            result
        )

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
        later = tasks.ship.using(run_after=timezone.now() + timedelta(days=1), priority=-100).enqueue(3)
        assert tasks.ship.get_result(later.id).status == "READY"
        assert tasks.ship.get_backend().client.run(later.id).describe().priority == 0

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
