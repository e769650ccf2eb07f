"""Debugging on the host of tests."""

import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import dida
from dida.chains.archived import answer, entry_of
from dida.debugging.failed_step import find_failed_step
from dida.debugging.overlays import BlobOverlay
from dida.debugging.system import DebugSystem
from dida.errors import UserError
from dida.testing import local_client
from dida.testing.client import LocalClient
from dida.wire.runs import Result


@dida.operator
def shout(word: str) -> str:
    if word.startswith("bad"):
        raise ValueError(word)
    return word.upper()


def test_a_step_can_map_with_the_tests_client():
    @dida.operator
    def fan_out() -> list[str]:
        return [each.output for each in client.map("ab", [shout])]

    with local_client() as client:
        assert client.call(fan_out) == ["A", "B"]


def test_the_call_that_has_failed_a_nested_flow_is_preferred_to_a_caught_one():
    @dida.flow
    async def inner(flow: dida.Flow) -> None:
        try:
            await flow.call(shout, "bad cause")
        finally:
            with pytest.raises(Exception, match="cleanup"):
                await flow.call(shout, "bad cleanup")

    @dida.flow
    async def outer(flow: dida.Flow) -> None:
        await flow.call(inner)

    with local_client() as client:
        assert "bad cause" in find_failed_step(client, client.submit(outer).outcome().id).status["input"]
        with pytest.raises(UserError, match="has no failed step"):
            find_failed_step(client, client.submit(shout, "good").outcome().id)


def test_an_archived_run_is_refused_only_if_its_input_was_cut():
    def archived_step(word):
        run = client.run(word, [shout]).outcome().id
        entry = entry_of(client.system.durable.runs.shown(run), 0, 0.0, False)
        status = {"state": "failed", **answer(entry, Result(run), 0.0).object}
        return find_failed_step(SimpleNamespace(find=lambda run: SimpleNamespace(status=lambda: status)), run)

    with local_client() as client:
        assert archived_step("bad" * 1360).status["input"] == "bad" * 1360
        with pytest.raises(UserError, match="only part of the input"):
            archived_step("bad" * 2000)


@pytest.mark.parametrize("action", ["deletion", "cancellation"])
def test_a_debugged_step_cannot_change_the_real_runs(action):
    said = []
    with local_client() as real:
        real.call(shout, "now")
        waiting = real.options(delay=60).submit(shout, "later")
        with LocalClient(DebugSystem(real, said.append)) as client:
            if action == "deletion":
                client.delete_runs(all=True)
            else:
                client.find(waiting.id).cancel()
        assert {run.phase for run in real.runs().runs} == {"done", "queued"}
    assert said[0].startswith(f"not sent: the {action}")


def test_a_blob_is_released_only_in_memory():
    real = Mock()
    overlay = BlobOverlay(Mock(), lambda: real)
    overlay.release("invoice")
    assert real.mock_calls == []
    assert not overlay.is_kept("invoice")


def test_a_task_for_another_broker_is_printed_without_its_hidden_arguments(monkeypatch):
    from dida.celery import debugging

    said, publish = [], Mock()
    monkeypatch.setattr(debugging.Producer, "publish", publish)
    debugging._print_tasks_of_other_brokers(said.append)
    debugging.Producer.publish(Mock(), "s3cret", headers={"task": "mail", "argsrepr": "(***)", "kwargsrepr": "{}"})
    publish.assert_not_called()
    assert said == ["not sent: mail (***) {}"]


FAILING_TEST = """
import fractions
import dida

@dida.operator
def divide(number: int) -> float:
    return float(fractions.Fraction(number, 0))

def test_it(dida_client):
    dida_client.call(divide, 111)
"""


@pytest.mark.system
def test_pytests_debugger_stops_in_the_step(tmp_path):
    (tmp_path / "test_it.py").write_text(FAILING_TEST)
    words = [sys.executable, "-m", "pytest", "--pdb"]
    done = subprocess.run(words, cwd=tmp_path, input="p number * 7\nc\n", capture_output=True, text=True, check=False)
    assert "(Pdb) 777" in done.stdout
