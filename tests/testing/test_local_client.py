"""`dida_client` treats durable runs as a scheduler does."""

from threading import get_ident

import dida
from dida.client.connections.driver import Driver
from dida.testing.client import LocalSystem
from tests.support.flows import do, log


def test_the_key_of_a_durable_run_holds_for_a_plain_one(dida_client):
    for durable in (True, False):
        dida_client.options(key="k", durable=durable).call(do, "a")
    assert log(dida_client) == ["a"]


def test_a_timer_that_came_due_between_two_calls_wakes_its_flow(dida_client):
    @dida.flow
    async def nap(flow) -> str:
        await flow.sleep(0.001)
        return "awake"

    run = dida_client.submit(nap)
    dida_client.system.storage.node.tick(0.01)  # as the backoff of a transaction does
    assert run.value() == "awake"


def test_a_durable_step_may_fail_after_seconds_of_virtual_time(dida_client):
    """The scheduler fences a failed step only while it is certain to lead, and the step has delayed its heartbeat."""

    @dida.operator
    def slow(number: int) -> int:
        dida_client.system.storage.node.tick(5.0)  # as conflicting transactions do
        raise ValueError("late")

    assert "ValueError: late" in dida_client.options(durable=True).submit(slow, 1).outcome().reason


def test_the_status_is_answered_in_the_callers_thread(dida_client, monkeypatch):
    """A step has the system's lock, so it would wait forever for the request of another thread."""
    threads, ask = set(), LocalSystem.ask
    monkeypatch.setattr(LocalSystem, "ask", lambda system, step: threads.add(get_ident()) or ask(system, step))
    assert len(dida_client.status()) == 2
    assert threads == {get_ident()}


def test_a_stand_in_answers_the_status_in_the_callers_thread(dida_client, monkeypatch):
    threads, ask = set(), LocalSystem.ask
    monkeypatch.setattr(LocalSystem, "ask", lambda system, step: threads.add(get_ident()) or ask(system, step))
    monkeypatch.setattr(Driver, "stand_in", dida_client.system)
    with dida.connect("localhost:1") as d:
        assert len(d.status()) == 2
    assert threads == {get_ident()}
