"""A repeated call changes nothing and gets its first reply, on real nodes in memory and in virtual time."""

import pytest
from msgspec.structs import replace

from dida.protocols.line_client import ReconnectingClient
from dida.protocols.wire.batches import CancelRuns, RetryRuns
from dida.protocols.wire.call_ids import REPLAYED
from dida.protocols.wire.durable import ChangeQueue, ChangeSchedule, ListQueues, ListSchedules, Revoke
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.runs import Cancel, ListRuns, Run
from tests.support.linked_nodes import LinkedNodes, address_of

pytestmark = pytest.mark.slow

GENERATED = "0123456789abcdef:1"


class System(LinkedNodes):
    leader = "sc1"

    def send(self, request):
        reply = self.ask(self.leader, request)
        assert isinstance(reply, Ok), reply
        return reply

    def submit(self, **options):
        return self.send(Run("in", ("task",), durable=True, delay=1000.0, **options)).words[0]

    def phases(self):
        return {run["run"]: run["phase"] for run in self.send(ListRuns()).object["runs"]}

    def fail_over(self):
        self.stop("sc1")
        self.leader = "sc2"
        self.run(15)


@pytest.fixture
def system(monkeypatch, tmp_path):
    (tmp_path / "task.py").write_text("import dida\n\n@dida.task\ndef task(text: str) -> None: ...\n")
    return System(monkeypatch, tmp_path)


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_late_copy_of_a_purge_spares_later_runs(system, fails_over):
    system.send(ChangeQueue("set", "mail"))
    system.submit(queue="mail")
    purge = ChangeQueue("purge", "mail", once=GENERATED)
    assert REPLAYED not in system.send(purge).object
    later = [system.submit(queue="mail") for _ in range(2)]
    if fails_over:
        system.fail_over()

    again = system.send(replace(purge, deadline=3.0)).object
    assert (again["purged"], again[REPLAYED]) == (1, True)
    assert "cancelled" not in {system.phases()[run] for run in later}
    assert system.send(replace(purge, once="another")).object["purged"] == 2


def test_another_action_or_body_under_one_key_is_a_new_call(system):
    for request in (ChangeQueue("set", "q", concurrency=1), ChangeQueue("set", "q", concurrency=2)):
        system.send(replace(request, once="key"))
    for action in ("pause", "resume", "pause"):
        system.send(ChangeQueue(action, "q", once="key"))
    (queue,) = [each for each in system.send(ListQueues()).object["queues"] if each["name"] == "q"]
    assert (queue["concurrency"], queue["paused"]) == (2, False)


def test_requests_without_an_id_are_applied_each_time(system):
    system.send(ChangeQueue("set", "q"))
    for _ in range(2):
        system.submit(queue="q")
        assert system.send(ChangeQueue("purge", "q")).object["purged"] == 1


@pytest.mark.parametrize(("once", "is_deleted"), [(GENERATED, False), ("key", True)])
def test_only_a_user_can_repeat_a_refused_call(system, once, is_deleted):
    deletion = ChangeSchedule("delete", "report", once=once)
    assert isinstance(system.ask("sc1", deletion), Error)
    system.send(ChangeSchedule("set", "report", operators=("task",), every=86_400.0))
    assert isinstance(system.ask("sc1", deletion), Ok) is is_deleted
    assert bool(system.send(ListSchedules()).object["schedules"]) is not is_deleted


@pytest.mark.parametrize("cancellation", [lambda run: Cancel(run), lambda run: CancelRuns((run,))], ids=["one", "many"])
def test_a_late_cancellation_spares_the_retried_run_and_a_late_retry_the_cancelled_one(system, cancellation):
    system.send(ChangeQueue("set", "held"))
    system.send(ChangeQueue("pause", "held"))
    run = system.submit(queue="held")
    cancel, retry = replace(cancellation(run), once=GENERATED), RetryRuns((run,), id="0123456789abcdef:2")
    first = system.send(cancel)
    system.send(retry)
    assert system.send(cancel).words == first.words
    assert system.phases()[run] != "cancelled"

    system.send(Cancel(run))
    system.send(retry)
    assert system.phases()[run] == "cancelled"


def test_a_repeated_revocation_gets_its_first_reply(system):
    system.submit(tags={"task_id": "t1"})
    revocation = Revoke(("t1",), once=GENERATED)
    first = system.send(revocation).object
    assert system.send(revocation).object == {**first, REPLAYED: True}


def test_a_late_copy_of_a_deletion_spares_later_runs(system):
    system.send(Cancel(system.submit()))
    deletion = DeleteRuns(all=True, once=GENERATED)
    assert system.send(deletion).object["deleted"] == 1

    later = system.submit()
    system.send(Cancel(later))
    assert system.send(deletion).object["deleted"] == 1
    assert list(system.phases()) == [later]


def test_a_repetition_gets_no_reply_before_the_change_is_committed(system):
    system.send(ChangeQueue("set", "q"))
    for id in ("s1", "s2", "s3"):
        system.cut("sc1", id)
    link, replies = ReconnectingClient(system, address_of("sc1").host, 1), []
    for _ in range(2):
        link.ask(ChangeQueue("pause", "q", once=GENERATED), 30).addBoth(replies.append)
        system.run(0.25)
    assert replies == []
    link.stop()


def test_the_id_of_a_call_is_no_setting_of_its_schedule(system):
    request = ChangeSchedule("set", "report", operators=("task",), every=86_400.0)
    etags = {system.send(replace(request, once=once)).object["etag"] for once in ("", "key", GENERATED)}
    assert len(etags) == 1


def test_a_repeated_cancellation_of_a_plain_run_gets_its_first_reply(system):
    for id in ("w1", "w2"):
        system.cut("sc1", id)  # so that the run stays open
    run = system.send(Run("in", ("task",))).words[0]
    replies = [system.send(Cancel(run, once=once)).words for once in (GENERATED, GENERATED, "another")]
    assert replies == [(), (), ("ended",)]
