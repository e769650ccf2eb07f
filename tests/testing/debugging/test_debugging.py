"""Debugging on the host of tests."""

import asyncio
import io
import pdb
import subprocess
import sys
from contextvars import copy_context
from functools import partial
from threading import Thread
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import dida
from dida.errors import UserError
from dida.protocols.wire.runs import Result
from dida.scheduler.executions.archived import answer, entry_of
from dida.testing import local_client
from dida.testing.chains import operator_for, target_of
from dida.testing.client import LocalClient
from dida.testing.debugging.execution import Ending, execute
from dida.testing.debugging.failed_step import find_failed_step
from dida.testing.debugging.overlays import BlobOverlay
from dida.testing.debugging.system import DebugSystem
from dida.testing.lock import SystemLock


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


@pytest.mark.parametrize("place", ["loop", "to_thread", "executor"])
def test_an_async_step_can_call_the_tests_client(place):
    @dida.operator
    async def nest(depth: int) -> str:
        call = partial(client.call, nest, depth - 1) if depth else partial(client.call, shout, "a")
        if place == "executor":
            return await asyncio.get_running_loop().run_in_executor(None, call)
        return call() if place == "loop" else await asyncio.to_thread(call)

    with local_client() as client:
        assert client.submit(nest, 1).value() == "A"


def test_the_other_threads_of_a_test_wait_for_a_running_step():
    @dida.operator
    async def hold() -> bool:
        other.start()
        other.join(0.1)
        return other.is_alive()

    with local_client() as client:
        other = Thread(target=client.runs)
        assert client.call(hold)
        other.join()


def test_a_thread_that_outlives_its_step_waits_like_any_other():
    def enter():
        with lock.held():
            pass

    lock = SystemLock()
    with lock.held():
        with lock.lent():
            late = Thread(target=copy_context().run, args=[enter])
        late.start()
        late.join(0.1)
        assert late.is_alive()
    late.join()


def quit_debugger():
    """Do what `breakpoint()` does at the end of its input. Since Python 3.14, that is to exit."""
    if sys.version_info >= (3, 14):
        pdb.Pdb(mode="inline", readrc=False).do_EOF("")
    exec("raise SystemExit(1)", {"__name__": "pdb"})


@pytest.mark.parametrize("is_celery", [False, True])
@pytest.mark.parametrize("leave", [quit_debugger, sys.exit])
def test_only_a_debuggers_exit_names_dida_debug(monkeypatch, is_celery, leave):
    def pause() -> None:
        leave()

    monkeypatch.setattr(sys, "stdin", io.StringIO())
    monkeypatch.setattr(pdb.Pdb, "_last_pdb_instance", "used", raising=False)
    with local_client() as client:
        if is_celery:
            from celery import Celery

            step = Celery(set_as_current=False).task(pause, name="pause", shared=False)
        else:
            step = dida.operator(pause)
        reason = client.submit(step).outcome().reason
    assert ("dida debug" if leave is quit_debugger else "SystemExit") in reason
    assert (pdb.Pdb._last_pdb_instance is None) == (leave is quit_debugger)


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
        assert "bad cause" in find_failed_step(client, client.submit(outer).outcome().id).status.input
        with pytest.raises(UserError, match="has no failed step"):
            find_failed_step(client, client.submit(shout, "good").outcome().id)


def archived_step(client, input, *operators):
    run = client.run(input, operators).outcome().id
    entry = entry_of(client.system.durable.executions.shown(run), 0, 0.0, False)
    status = {"state": "failed", **answer(entry, Result(run), 0.0).object}
    return find_failed_step(SimpleNamespace(find=lambda run: SimpleNamespace(status=lambda: status)), run)


def debug(client, step, function):
    system = DebugSystem(client, print)
    with system.installed():
        return execute(step, operator_for(target_of(function, "operators"), "operators"), system, print)


def test_an_archived_run_is_refused_only_if_its_input_was_cut():
    with local_client() as client:
        assert archived_step(client, "bad" * 1360, shout).status.input == "bad" * 1360
        with pytest.raises(UserError, match="only part of the input"):
            archived_step(client, "bad" * 2000, shout)


def test_a_later_step_is_refused_if_the_output_before_it_was_cut():
    @dida.operator
    def repeat(text: str) -> str:
        return text * 2000

    with local_client() as client, pytest.raises(UserError, match="only part of the input"):
        archived_step(client, "bad", repeat, shout)


def test_a_later_step_needs_the_runs_whole_input_only_if_it_can_read_it():
    @dida.operator
    def head(text: str) -> str:
        return text[:3]

    @dida.operator
    def with_context(ctx: dida.Context, word: str) -> str:
        return ctx.input

    with local_client() as client:
        step = archived_step(client, "bad" * 2000, head, shout)
        assert debug(client, step, shout).error.args == ("bad",)
        with pytest.raises(UserError, match="only part of the input"):
            debug(client, step, with_context)


def test_once_records_nothing_in_the_real_system():
    words = ["bad", "debugged", "retried"]

    @dida.operator
    def quote(ctx: dida.Context) -> str:
        return ctx.once("quote", lambda: shout(words.pop(0)))

    with local_client() as client:
        run = client.options(durable=True).submit(quote)
        step = find_failed_step(client, run.outcome().id)
        assert debug(client, step, quote) == Ending("DEBUGGED")
        run.retry()
        assert client.find(run.id).value() == "RETRIED"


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


@pytest.mark.release
@pytest.mark.system
def test_pytests_debugger_stops_in_the_step(tmp_path):
    (tmp_path / "test_it.py").write_text(FAILING_TEST)
    words = [sys.executable, "-m", "pytest", "--pdb"]
    done = subprocess.run(words, cwd=tmp_path, input="p number * 7\nc\n", capture_output=True, text=True, check=False)
    assert "(Pdb) 777" in done.stdout
