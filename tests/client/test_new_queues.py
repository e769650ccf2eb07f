"""How commands apply `[queues]` ahead of new code, and what a sender hears when a queue's limits do not apply."""

from contextlib import nullcontext

import pytest

import dida
from dida.client.admin.declared import Declared
from dida.errors import BadRequest, TimedOut, UnknownOutcome
from dida.machine.project.config import Project


def limits(client):
    return {queue.name: queue.concurrency for queue in client.queues() if queue.name != "default"}


def test_only_new_queues_are_set_ahead_of_the_code(dida_client):
    dida_client.set_queue("old", concurrency=9)
    with Declared(Project(queues={"old": {"concurrency": 2}, "new": {"concurrency": 1}})).ahead_of_code(dida_client):
        assert limits(dida_client) == {"old": 9, "new": 1}


def test_a_refused_deployment_leaves_no_queue_behind(dida_client):
    dida_client.set_queue("old")
    with pytest.raises(BadRequest), Declared(Project(queues={"old": {}, "new": {}})).ahead_of_code(dida_client):
        raise BadRequest("jobs.py does not compile")
    assert list(limits(dida_client)) == ["old"]


def test_a_command_names_the_tables_that_differ_from_the_system(dida_client):
    tables = {"same": {"concurrency": 2, "rate": "30/m", "fair": True}, "changed": {"concurrency": 2}}
    Declared(Project(queues=tables)).apply(dida_client)
    assert Declared(Project(queues=tables)).note_unapplied(dida_client, "it") == ""

    note = Declared(Project(queues=tables | {"changed": {}, "new": {}})).note_unapplied(dida_client, "it")
    assert "it does not apply [queues.changed], [queues.new] of dida.toml" in note


@dida.task(queue="mail")
def send(number: int) -> int:
    return number


@dida.task
def forward(number: int) -> int:
    with dida.connect() as d:
        return d.call(send, number)


@pytest.mark.parametrize("start", [lambda d: d.run("1", [send]), lambda d: d.run("1", ["send"])], ids=["code", "name"])
def test_a_run_waits_in_the_paused_queue_of_its_first_task(dida_client, start):
    assert dida_client.call(send, 1) == 1
    dida_client.pause_queue("mail")
    run = start(dida_client)
    assert (run.status().phase, run.status().queue) == ("queued", "mail")
    dida_client.resume_queue("mail")
    assert run.outcome().output == "1"


def test_a_run_skips_the_queue_if_its_caller_says_so_or_is_a_task(dida_client, caplog, monkeypatch):
    assert [each.output for each in dida_client.map([1, 2], [send])] == ["1", "2"]
    dida_client.pause_queue("mail")
    assert dida_client.options(durable=False).call(send, 3) == 3
    assert not caplog.text

    monkeypatch.setattr(dida, "connect", lambda: nullcontext(dida_client))
    assert dida_client.call(forward, 4) == 4


@pytest.mark.parametrize("problem", [TimedOut, UnknownOutcome])
def test_a_deployment_that_may_have_succeeded_keeps_the_limits_of_its_queues(dida_client, problem):
    with pytest.raises(problem), Declared(Project(queues={"new": {"concurrency": 1}})).ahead_of_code(dida_client):
        raise problem("the leader has not answered")
    assert limits(dida_client) == {"new": 1}
