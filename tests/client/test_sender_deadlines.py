"""A timeout that the user has set is a bound, and a default stretches. All times are virtual."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from types import SimpleNamespace

import pytest
from celery import Celery
from kombu.exceptions import OperationalError

import dida
from dida.celery import client as celery_client
from dida.client.connections.sync_driver import Driver
from dida.client.requests.conversation import Conversation
from dida.client.sending import enqueuing, shared
from dida.django import backend
from dida.django import client as django_client
from dida.errors import DidaError, TimedOut, Unavailable
from dida.functions.warnings import collector
from dida.protocols.wire.messages import Error
from dida.protocols.wire.runs import Run
from tests.client.support import PCS, RUN, SCHEDULER
from tests.client.support import machine as machine

FAILURES = (DidaError, OperationalError)


@dida.task
def greet(): ...


@pytest.fixture(autouse=True)
def surroundings(machine, monkeypatch):
    for module in (celery_client, enqueuing, backend):
        monkeypatch.setattr(module, "monotonic", lambda: machine.now)
    monkeypatch.setattr(django_client, "settings", None)
    monkeypatch.setenv("DIDA_URL", PCS)


def with_celery(machine, **options):
    with celery_client.connected(celery_client.destination_of(None, options, "broker_url"), "send") as client:
        return shared.submit(client, RUN)


def with_django(machine, began=None, **given):
    options = django_client.read_options(given)
    began = machine.now if began is None else began
    with django_client.connected(options, began + options.timeout, "send") as client:
        return shared.submit(client, RUN)


def with_a_client(machine, timeout, run=RUN):
    talk = Conversation([PCS], "session", lambda: machine.now, timeout)
    return Driver([], shared.Access())(talk.start(run)).id


def freeze(machine, *urls):
    answer = machine.answer

    def frozen(step):
        if step.address not in map(shared.Address.parse, urls):
            return answer(step)
        machine.now += step.timeout
        raise TimedOut("no reply")

    machine.answer = frozen


@pytest.mark.parametrize("send", [with_celery, with_django, with_a_client])
@pytest.mark.parametrize(("timeout", "seconds"), [(2, 2), (15.0, 15), ("10s", 10)])
def test_a_users_timeout_holds_during_a_restart(machine, send, timeout, seconds):
    machine.back = machine.planned_until = 100.0
    with pytest.raises(FAILURES):
        send(machine, timeout=timeout)
    assert machine.now == pytest.approx(seconds)


@pytest.mark.parametrize("send", [with_celery, with_django])
def test_a_default_outlasts_a_restart(machine, send):
    machine.back = machine.planned_until = 100.0
    assert send(machine) == "r1"


@pytest.mark.parametrize("send", [with_celery, with_django])
def test_a_silent_pcs_adds_nothing_to_a_users_timeout(machine, send):
    send(machine, timeout=2)
    freeze(machine, SCHEDULER, PCS)
    with pytest.raises(FAILURES):
        send(machine, timeout=2)
    assert machine.now == pytest.approx(2)


def test_a_lost_reply_does_not_renew_a_clients_deadline(machine):
    freeze(machine, SCHEDULER)
    with pytest.raises(DidaError):
        with_a_client(machine, 5)
    assert machine.now == pytest.approx(5)


def test_a_wait_for_the_outcome_does_not_use_up_a_clients_deadline(machine):
    answer = machine.answer

    def crash_late(step):
        if isinstance(step.request, Run) and not step.request.retry:
            machine.now += 20
            raise Unavailable("lost the connection")
        return answer(step)

    machine.answer = crash_late
    assert with_a_client(machine, 5, Run("in", ("a",), id="key", retry=False, wait=30)) == "r1"


@pytest.mark.parametrize(
    ("send", "options", "is_in_task", "seconds"),
    [
        (with_django, {}, False, 15),
        (with_django, {}, True, 600),
        (with_django, {"TIMEOUT": 2}, True, 2),
        (with_celery, {}, False, 15),
        (with_celery, {"timeout": 2}, True, 600),
    ],
)
def test_a_sender_gives_up_at_the_timeout_that_its_error_names(machine, send, options, is_in_task, seconds):
    machine.back = 1000.0
    context = copy_context()
    if is_in_task:
        context.run(collector.set, print)
    with pytest.raises(FAILURES, match=f"the timeout is {seconds} s"):
        context.run(send, machine, **options)
    assert machine.now == pytest.approx(seconds)


def test_a_default_stretches_for_a_call_that_waited_for_a_thread_during_a_restart(machine):
    machine.back = machine.planned_until = 100.0
    with_django(machine)
    assert with_django(machine, began=0.0) == "r1"


@pytest.mark.parametrize("call", [greet.aenqueue, lambda: greet.afind(key="k")], ids=["aenqueue", "afind"])
def test_the_wait_for_a_thread_counts(machine, monkeypatch, call):
    submit = ThreadPoolExecutor.submit

    def submit_late(*arguments):
        machine.now += 10
        return submit(*arguments)

    monkeypatch.setattr(ThreadPoolExecutor, "submit", submit_late)
    machine.back = 1000.0
    with pytest.raises(Unavailable):
        asyncio.run(call())
    assert machine.now == pytest.approx(15)


def django_result():
    tasks = object.__new__(backend.Backend)
    tasks.options, tasks._library = {}, SimpleNamespace(TaskResultDoesNotExist=KeyError)
    return tasks.aget_result("r1")


@pytest.mark.parametrize("call", [greet.aenqueue, django_result], ids=["native", "django"])
def test_an_awaited_call_leaves_the_default_executor_alone(machine, call):
    threads = set()

    def refuse(step):
        threads.add(threading.current_thread().name.partition("_")[0])
        raise machine.refusal

    machine.answer = refuse
    with pytest.raises(Unavailable):
        asyncio.run(call())
    assert threads == {"dida-sender"}


def test_a_restart_does_not_extend_the_timeout_of_a_wait_for_a_celery_result(machine, monkeypatch):
    monkeypatch.setattr("dida.celery.backend.monotonic", lambda: machine.now)
    machine.back = machine.planned_until = 1000.0
    with Celery(backend="dida://", set_as_current=False) as app, pytest.raises(OperationalError):
        app.AsyncResult("id").get(timeout=100)
    assert machine.now == pytest.approx(100, abs=1)


def test_a_default_begins_again_whenever_the_process_has_had_a_run_accepted(machine):
    for machine.now in range(0, 100, 10):
        assert with_django(machine, began=0.0) == "r1"
    with pytest.raises(Unavailable):
        with_django(machine, began=0.0, timeout=15.0)


def test_calls_that_waited_behind_accepted_ones_all_end_in_time_if_the_scheduler_freezes(machine):
    machine.now = 10.0
    with_django(machine, began=0.0)
    freeze(machine, SCHEDULER)
    for _ in range(100):
        with pytest.raises(FAILURES):
            with_django(machine, began=0.0)
    assert machine.now == pytest.approx(25)


def test_the_success_of_other_calls_does_not_extend_one_that_is_refused(machine):
    answer = machine.answer

    def refusing(step):
        if not isinstance(step.request, Run):
            return answer(step)
        shared._accepted_at[()] = machine.now
        assert machine.now < 100
        return Error("unavailable", ("the backlog is full",))

    machine.answer = refusing
    with pytest.raises(Unavailable, match="the backlog is full"):
        with_django(machine)
