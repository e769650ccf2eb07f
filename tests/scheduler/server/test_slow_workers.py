"""A worker that is late is waited for, and one that is silent is not."""

from unittest.mock import Mock

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.base.addresses import Address
from dida.errors import TIMED_OUT, DidaError
from dida.protocols.wire.chains import ReportTo
from dida.protocols.wire.messages import Ok, Ping
from dida.protocols.wire.runs import ListOperators
from dida.protocols.wire.specs import TaskSpec
from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.server import workers as module
from tools.harness.specs import list_code

LEADING = ReportTo("sc1:1", term=1)
NEVER = 1e6


class Link:
    """It answers each kind of request after the seconds in `delays`."""

    def __init__(self, clock, *arguments, **options):
        self.clock, self.client, self.delays = clock, None, {}
        self.start = self.stop = lambda: None

    def ask(self, request, timeout):
        answer, delay = Deferred(), self.delays.get(type(request), 0.01)
        reply = Ok((), {"operators": {"a": "a.py"}} if isinstance(request, ListOperators) else {})
        if delay < timeout:
            self.clock.callLater(delay, answer.callback, reply)
        else:
            self.clock.callLater(timeout, answer.errback, DidaError(TIMED_OUT))
        return answer


class Scheduler:
    def __init__(self):
        self.clock, self.catalog = Clock(), Catalog()
        self.workers = module.Workers(self.clock, (), ReportTo("sc1:1"), LeastActive(), self.catalog, 30, Mock())

    def register(self, id="w1"):
        self.workers.register(id, Address(id, 1))
        return self.workers[id]

    def connect(self, delays=()):
        worker = self.register()
        worker.link.client = Mock(heard_at=-1.0)
        worker.link.delays.update(delays)
        self.workers.on_up(worker)
        return worker

    def wait(self, seconds):
        for _ in range(round(4 * seconds)):
            self.clock.advance(0.25)
            self.workers.tick()


@pytest.fixture
def scheduler(monkeypatch):
    monkeypatch.setattr(module, "ReconnectingClient", Link)
    return Scheduler()


@pytest.fixture
def worker(scheduler):
    worker = scheduler.connect()
    scheduler.wait(10)
    return worker


@pytest.mark.parametrize(("delay", "seconds"), [(75, 75), (NEVER, 120)])
def test_a_new_leader_waits_for_the_report_of_a_worker_that_answers_pings(scheduler, worker, delay, seconds):
    worker.link.delays[ReportTo] = delay
    scheduler.workers.introduce(LEADING)
    scheduler.wait(seconds - 1)
    assert not scheduler.workers.all_reported
    assert scheduler.workers.late_reporters == ["w1"]
    scheduler.wait(2)
    assert scheduler.workers.all_reported
    assert not scheduler.workers.late_reporters


def test_it_waits_no_longer_than_the_ping_timeout_for_a_silent_one(scheduler, worker):
    worker.link.delays = {ReportTo: NEVER, Ping: NEVER}
    scheduler.workers.introduce(LEADING)
    scheduler.wait(4.5)
    assert scheduler.workers.all_reported


def test_a_report_to_the_standby_is_no_report_to_the_leader(scheduler):
    worker = scheduler.connect({ReportTo: 7})
    scheduler.wait(6)
    worker.link.delays[ReportTo] = 4
    scheduler.workers.introduce(LEADING)
    scheduler.wait(3)
    assert not scheduler.workers.all_reported
    worker.link.delays[ReportTo] = 20
    scheduler.workers.introduce(ReportTo("sc1:1", term=2))
    scheduler.wait(10)
    assert not scheduler.workers.all_reported


def test_a_worker_that_keeps_registering_is_awaited_while_its_connection_is_slow(scheduler):
    for _ in range(10):
        scheduler.register()
        scheduler.wait(2)
    assert not scheduler.workers.all_reported
    scheduler.wait(4)
    assert scheduler.workers.all_reported


@pytest.mark.parametrize(("expected", "seconds"), [(1, 1.5), (2, 4.5)])
def test_the_workers_of_the_last_leader_get_a_ping_timeout_more_to_register(scheduler, expected, seconds):
    scheduler.connect()
    scheduler.workers.introduce(LEADING, expected)
    scheduler.wait(seconds - 0.25)
    assert not scheduler.workers.all_reported
    scheduler.wait(0.25)
    assert scheduler.workers.all_reported


def test_a_scheduler_that_was_paused_does_not_blame_its_worker(scheduler, worker):
    worker.link.delays[Ping] = NEVER
    while worker.ping_at < NEVER:
        scheduler.wait(0.25)
    scheduler.clock.advance(10)
    assert not worker.silent
    scheduler.wait(3)
    assert worker.silent


def test_a_worker_that_still_answers_earlier_requests_is_not_silent(scheduler, worker):
    worker.link.delays[Ping] = NEVER
    for _ in range(10):
        scheduler.wait(2)
        assert not worker.silent
        worker.link.client.heard_at = scheduler.clock.seconds()


def test_a_late_list_of_operators_counts_and_holds_up_nobody(scheduler):
    scheduler.connect({ListOperators: 15})
    asked = scheduler.workers.ask_for_operators()
    scheduler.wait(1)
    assert asked.called
    scheduler.wait(15)
    assert scheduler.catalog.all_found(["a"], scheduler.workers.reachable)


def test_a_worker_is_asked_at_once_for_a_spec_that_a_run_needs_and_only_once(scheduler, worker):
    scheduler.workers.ask_for_operators()
    scheduler.wait(0.25)
    worker.link.ask = ask = Mock(wraps=worker.link.ask)
    worker.link.delays[ListOperators] = 0.75
    list_code(scheduler.catalog, "w1", ["a"], more_specs={"a": TaskSpec(is_complete=False)})
    assert scheduler.catalog.declared.is_pending("a", "")

    scheduler.wait(2)
    requests = [call.args[0] for call in ask.call_args_list]
    assert [each.needed for each in requests if isinstance(each, ListOperators)] == [("a",)]
