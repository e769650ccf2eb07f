"""Which failures have the same cause."""

from types import SimpleNamespace

import pytest

import dida
from dida.base.failure_kinds import FailureKind
from dida.console.figures import failures_table
from dida.console.style import PLAIN
from dida.errors import InvalidValue, NoSuchRecord
from dida.functions.definition import Definition
from dida.functions.output import NotAnOutput
from dida.process.shortage import Lacking
from dida.scheduler.executions.archived import failure_group
from dida.scheduler.executions.causes import Cause, cause_of
from dida.worker.runner.failures import failure_of
from dida.worker.runner.policy import operator_of

SITE = "/env/lib/python3.13/site-packages"


def trace(*frames, line=1, message="boom"):
    calls = "".join('  File "{}", line {line}, in {}\n    code\n'.format(*it.split(), line=line) for it in frames)
    return f"Traceback (most recent call last):\n{calls}KeyError: {message}"


@pytest.mark.parametrize("operator", ["weblate.tasks.push", "custom_name"])
def test_an_installed_application_is_told_from_its_libraries(operator):
    frames = ["celery/app/trace.py trace_task", "weblate/tasks.py push", "weblate/vcs.py fetch", "urllib3/pool.py get"]
    text = trace(*(f"{SITE}/{each}" for each in frames), "/usr/lib/python3.13/socket.py connect")
    found = cause_of(operator, f"{operator} at position 0 on w1 raised KeyError: boom", text)
    assert found == Cause(operator, "KeyError", "weblate/vcs.py:fetch")


@pytest.mark.parametrize(("root", "line", "message"), [("/v1", 1, "a"), ("/v2", 9, "b\n" + trace("/x.py quoted"))])
def test_the_message_line_and_deployment_do_not_count(root, line, message):
    frames = ["shop/tasks.py pay", "bank/models.py save", "bank/models.py <listcomp>"]
    text = trace(*(f"{root}/{each}" for each in frames), line=line, message=message)
    found = cause_of("pay", f"pay at position 0 on w{line} raised KeyError: {message}", text)
    assert found == Cause("pay", "KeyError", "bank/models.py:save")


@pytest.mark.parametrize(
    ("text", "type"),
    [
        ("did not return within 2.0 s, its timeout; its thread runs on until its runner is replaced", "timeout"),
        ("was not confirmed within the run's 60 s", "timeout"),
        ("was lost: 3 workers died, or broke their connection, while they had it", "lost worker"),
        ("ended its process (killed by SIGKILL)", "lost worker"),
        ("failed: no-such-record: order/7", "no-such-record"),
        ("raised Stop (tried 3 times)", "Stop"),
    ],
)
def test_failures_without_a_traceback_have_causes(text, type):
    assert cause_of("pay", f"pay at position 0 on w1 {text}", "") == Cause("pay", type, "")


def decline():
    raise ValueError("declined")


@dida.operator
def charge(text: str) -> None:
    if text == "card":
        decline()
    raise ValueError(text)


@dida.flow
async def payment(flow: dida.Flow, text: str) -> None:
    await flow.call(charge, text)


@dida.flow
async def purchase(flow: dida.Flow, text: str) -> None:
    await flow.call(payment, text)


def test_flows_are_found_and_deleted_by_the_cause_of_their_failed_call(dida_client):
    card, *others = (dida_client.submit(purchase, text).outcome().id for text in ("card", "a", "b"))
    cause = Cause("purchase", "ValueError", "test_causes.py:decline").id
    assert [run.run for run in dida_client.runs(cause=cause[:4]).runs] == [card]
    assert dida_client.delete_runs(cause=dida_client.find(others[0]).status().cause) == 2


def test_the_table_of_failures_escapes_control_characters():
    group = failure_group(Cause("pay", "KeyError", "\x1b[2J.py:pay"), 1, 0, 0, 0, "r1", "pay raised KeyError: \x1b[2J")
    text = "".join(failures_table([group], SimpleNamespace(width=None, paint=PLAIN)))
    assert text.count(r"\x1b[2J") == 2


def test_a_failure_keeps_its_kind_whatever_its_words():
    assert cause_of("pay", "pay at position 0 on w1 did not return", "", FailureKind.NO_WORKER).type == "no worker"


@pytest.mark.parametrize(
    "problem",
    [KeyError("k"), NoSuchRecord("order/7"), InvalidValue("not a number"), NotAnOutput("returned 3"), Lacking("a GPU")],
)
def test_a_failure_has_the_cause_that_its_stored_reason_gives(problem):
    """Otherwise the ids of causes would change with an upgrade."""
    failed = failure_of(problem, operator_of(Definition(decline, {}), None))
    reason = f"pay at position 0 on w1 {failed.why}"
    assert failed.kind and cause_of("pay", reason, "", failed.kind) == cause_of("pay", reason, "")
