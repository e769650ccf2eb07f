"""Many schedules: bursts, pages, metrics, and the schedules of runners."""

import pytest
from msgspec.structs import replace

from dida.client.admin.declared import Declared
from dida.client.queues import page_of_schedules
from dida.client.requests.conversation import Conversation
from dida.errors import BadRequest, Forbidden, Unavailable, UserError
from dida.machine.project.config import Project
from dida.protocols.wire.durable import ChangeSchedule, ListSchedules, RunPastTimes, RunSchedule
from dida.scheduler.executions.failure import Failure
from dida.scheduler.ledger.declared import schedule_index, schedules
from dida.scheduler.ledger.declared.schedule_index import Figures
from dida.scheduler.ledger.store.rows import Schedule
from dida.scheduler.server.metrics import ScheduleMetrics
from tools.harness.ledgers import StoredLedger


class Customers(StoredLedger):
    def set(self, name, every=3600.0, by_runner=False, **settings):
        request = ChangeSchedule("set", name, operators=("a",), every=every, **settings)
        return self.answer(request.for_runner() if by_runner else request)

    def as_runner(self, action, name="own"):
        return self.answer((RunSchedule(name) if action == "run" else ChangeSchedule(action, name)).for_runner())

    def names(self, **query):
        page = self.answer(ListSchedules(**query)).object
        return [each["name"] for each in page["schedules"]], page.get("cursor")

    @property
    def skipped(self):
        return sum(each.skipped for each in self.ledger.table[Schedule].values())


@pytest.fixture
def it(monkeypatch):
    monkeypatch.setattr(schedules, "MAX_TIMES_PER_TICK", 2)
    return Customers()


@pytest.mark.parametrize("catch_up", ["none", "last", "all"])
def test_the_leaders_own_backlog_is_no_missed_time(it, catch_up):
    for number in range(60):
        it.set(f"s{number}", catch_up=catch_up)
    it.set("frequent", 5.0, overlap="allow", catch_up=catch_up)
    it.answer(ChangeSchedule("pause", "frequent"))
    it.advance(3599)
    it.answer(ChangeSchedule("resume", "frequent"))
    started = [it.advance(1) for _ in range(60)]
    assert (max(map(len, started)), sum(map(len, started)), it.skipped) == (2, 60 + 12, 0)
    frequent = [job for job in it.jobs.all.values() if job.schedule == "frequent"]
    assert max(job.start - job.not_before for job in frequent[1:]) <= 1


@pytest.mark.parametrize(("catch_up", "runs"), [("none", 0), ("last", 20)])
def test_after_an_outage_each_schedule_gets_what_its_catch_up_says(it, catch_up, runs):
    for number in range(20):
        it.set(f"s{number}", catch_up=catch_up)
    it.advance()
    it.wall += 3 * 3600 + 60
    it.fail_over()
    assert (sum(len(it.advance(5)) for _ in range(20)), it.skipped) == (runs, 60 - runs)


def test_blocked_schedules_start_once_the_backlog_has_room(it):
    for number in range(5):
        it.set(f"s{number}")
    it.environment.max_backlog = 0
    assert [it.advance(1200) for _ in range(6)] == [[]] * 6
    assert (len(it.ledger.schedules.blocked()), len(it.names(only="troubled")[0]), it.idle) == (5, 5, 1.0)
    it.environment.max_backlog = 100
    assert sum(len(it.advance(seconds)) for seconds in (1, 0, 0)) == 5
    assert (it.ledger.schedules.blocked(), it.names(only="troubled")) == ([], ([], None))


def test_the_status_reports_a_long_backlog(it):
    for number in range(20):
        it.set(f"s{number}")
    it.advance(3600)
    it.advance(599)
    assert not it.ledger.schedules.blocked()
    it.advance(1)
    assert "10 minutes behind" in it.ledger.schedules.blocked()[0]


def test_lists_come_in_pages_and_by_a_prefix(it):
    for name in ("a", "b", "b:1", "b:2", "c"):
        it.set(name, declared=name == "c")
    assert it.names(prefix="b", limit=2) == (["b", "b:1"], "b:1")
    assert it.names(prefix="b", limit=1, cursor="b:1") == (["b:2"], None)
    assert it.names(prefix="b", limit=1, cursor="b") == (["b:1"], "b:1")
    it.advance()
    it.fail_over()
    it.answer(ChangeSchedule("delete", "a"))
    assert (it.names(), it.names(only="declared")) == ((["b", "b:1", "b:2", "c"], None), (["c"], None))


def test_the_client_returns_all_pages(dida_client, monkeypatch):
    monkeypatch.setattr("dida.client.queues.SCHEDULES_PER_REQUEST", 2)
    for number in range(5):
        dida_client.set_schedule(f"s{number}", task="a", every="1d", queue_key=f"k{number}")
    assert [each.queue_key for each in dida_client.schedules()] == ["k0", "k1", "k2", "k3", "k4"]
    assert [each.name for each in dida_client.schedules("s", after="s0", limit=3)] == ["s1", "s2", "s3"]


def test_a_list_that_a_gateway_of_0_14_has_cut_short_is_refused(it, monkeypatch):
    """That gateway drops the prefix and the cursor, so the schedules after the leader's first page would be missing."""

    def through_old_gateway(talk, request, ends):
        reply = yield request
        return replace(reply, object={**reply.object, "ignored": ["prefix"]})

    monkeypatch.setattr(Conversation, "_ask_scheduler", through_old_gateway)
    for name in ("a", "b", "c"):
        it.set(name)
    call = page_of_schedules(Conversation(["localhost:1"], "test", lambda: 0.0), ListSchedules(prefix="c"))
    next(call)
    with pytest.raises(BadRequest, match="too old to list so many schedules"):
        call.send(it.answer(ListSchedules(limit=2)))


def test_metrics_label_declared_schedules_first_and_sum_the_rest(it, monkeypatch):
    monkeypatch.setattr(schedule_index, "MAX_LABELLED_SCHEDULES", 2)
    for name in "abcz":
        it.set(name, declared=name == "z")
    index, metrics = it.ledger.schedules.index, ScheduleMetrics()
    before = metrics.of(index)
    assert metrics.of(index) is before
    for run in it.advance(7200) + it.advance():
        it.jobs.on_failure(it.jobs.all[run], Failure("no"), 1, 0)
    it.answer(ChangeSchedule("pause", "a"))
    assert index.figures() == ({"z": Figures(1, 1), "a": Figures(1, 0)}, Figures(2, 2))
    it.answer(ChangeSchedule("delete", "c"))
    assert [metric.values[-1] for metric in metrics.of(index)] == [({"schedule": "(other)"}, n) for n in (2, 1, 0)]
    it.set("d")
    it.answer(ChangeSchedule("delete", "a"))
    assert index.figures() == ({"z": Figures(1, 1), "b": Figures(1, 1)}, Figures(2))


def test_a_runner_manages_only_what_runners_have_created(it):
    it.set("admins")
    it.set("own", by_runner=True, queue_key="k", tags={"a": "b"})
    it.set("own", queue_key="k", tags={"a": "b"})
    it.advance()
    it.fail_over()
    for action in ("pause", "run", "resume", "delete"):
        with pytest.raises(Forbidden, match="belongs to an admin"):
            it.as_runner(action, "admins")
        it.as_runner(action)
    (job,) = it.jobs.all.values()
    assert (job.queue_key, job.option("tags"), it.names()) == ("k", {"a": "b"}, (["admins"], None))
    with pytest.raises(Forbidden, match="belongs to an admin"):
        it.set("admins", by_runner=True)
    with pytest.raises(Forbidden, match="cannot declare"):
        it.set("new", by_runner=True, declared=True)
    assert type(RunPastTimes("own", at="1d").for_runner()) is RunPastTimes

    it.set("own", by_runner=True)
    it.as_runner("pause")
    it.set("own", declared=True)
    assert it.ledger.table[Schedule]["own"].next
    with pytest.raises(Forbidden, match="belongs to an admin"):
        it.as_runner("pause")


@pytest.mark.parametrize("action", ["resume", "run", "delete"])
def test_a_runner_cannot_undo_an_admins_pause(it, action):
    it.set("own", by_runner=True)
    it.as_runner("pause")
    it.answer(ChangeSchedule("pause", "own"))
    it.as_runner("pause")
    it.set("own", 60.0, by_runner=True)
    with pytest.raises(Forbidden, match="an admin has paused"):
        it.as_runner(action)
    assert it.advance(7200) == []


def test_a_runner_adds_nothing_to_a_nearly_full_storage(it):
    it.set("own", by_runner=True)
    it.jobs.crowded = True
    for name, input in (("new", ""), ("own", "longer")):
        with pytest.raises(Unavailable, match="no new schedules"):
            it.set(name, by_runner=True, input=input)
    it.set("own", 60.0, by_runner=True)
    it.set("admins")


def test_the_new_features_wait_for_the_ledgers_format(it, monkeypatch):
    monkeypatch.setattr(schedules, "MAX_SCHEDULES_BEFORE_FORMAT_9", 1)
    it.jobs.format = 8
    for settings in ({"by_runner": True}, {"queue_key": "k"}):
        with pytest.raises(BadRequest, match="needs ledger format 9"):
            it.set("a", **settings)
    it.set("a")
    with pytest.raises(BadRequest, match="needs ledger format 9"):
        it.set("b")


def test_a_table_names_a_task_or_operators():
    def declared(**settings):
        return Declared(Project(schedules={"s": {"every": "1d", **settings}})).schedule("s")

    assert declared(task="digest") == declared(operators=["digest"])
    for settings in ({"task": "a", "operators": ["b"]}, {"task": ["a"]}):
        with pytest.raises(UserError, match=r"\[schedules.s\]: .*task"):
            declared(**settings)
