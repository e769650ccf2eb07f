"""How commands apply `[queues]` ahead of new code, and what a sender hears when a queue's limits do not apply."""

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


def test_a_sender_hears_once_that_plain_runs_ignore_the_queue(dida_client, caplog):
    @dida.task(queue="mail")
    def send(number: int) -> int:
        return number

    assert send.enqueue(1).value() == 1
    assert not caplog.text
    assert [each.output for each in dida_client.map([1, 2, 3], [send])] == ["1", "2", "3"]
    assert caplog.text.count("a plain run of send ignores its queue mail") == 1


@pytest.mark.parametrize("problem", [TimedOut, UnknownOutcome])
def test_a_deployment_that_may_have_succeeded_keeps_the_limits_of_its_queues(dida_client, problem):
    with pytest.raises(problem), Declared(Project(queues={"new": {"concurrency": 1}})).ahead_of_code(dida_client):
        raise problem("the leader has not answered")
    assert limits(dida_client) == {"new": 1}
