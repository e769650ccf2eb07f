"""`enqueue` and `find` without the `dida_client` fixture. The system is a stand-in, and all times are virtual."""

import asyncio
import json
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

import dida
from dida.client import aio
from dida.client.connections.sockets import Connections
from dida.client.connections.sync_driver import Driver
from dida.client.requests import run_calls
from dida.client.sending import enqueuing, shared
from dida.errors import Unavailable, Unreachable
from dida.protocols.wire.messages import Ok, System
from dida.protocols.wire.runs import Result, Run
from dida.testing import local_client


@dida.task
def double(number: int) -> int:
    return 2 * number


@dida.operator
def plain(number: int) -> int:
    return number


class Project:
    """A project whose system may be stopped, or listen on any port."""

    def __init__(self, root):
        self.now, self.port, self.asked, self.asked_on_asyncio = 0.0, None, [], []
        self.on_pause = lambda: None
        self.addresses = root / ".dida/addresses.json"
        self.addresses.parent.mkdir()
        (root / "dida.toml").write_text('[app]\nmodules = ["tasks"]\n')

    def start(self, port):
        self.port = port
        self.addresses.write_text(json.dumps({"urls": [f"localhost:{port}"]}))
        os.utime(self.addresses, (port, port))

    def stop(self):
        self.port = None
        self.addresses.unlink()

    def ask(self, address, request, timeout):
        self.asked.append((address.port, request))
        if address.port != self.port:
            raise Unreachable("refused")
        if isinstance(request, System):
            return Ok(object={"schedulers": [{"id": "sc1", "url": str(address)}]})
        if isinstance(request, Result):
            return Ok(("done", "4"), {"run": "r1", "operator": "double"})
        return Ok(("r1",), {"durable": True})

    def sleep(self, seconds):
        self.now += seconds
        assert self.now < 100, "it waits for a port that the system has left"
        self.on_pause()

    def requests(self, kind):
        return [request for _, request in self.asked if isinstance(request, kind)]


@pytest.fixture
def project(monkeypatch, tmp_path):
    project = Project(tmp_path)

    async def pause(self, seconds):
        project.sleep(seconds)

    async def ask_on_asyncio(self, step):
        project.asked_on_asyncio.append(type(step.request))
        return project.ask(step.address, step.request, step.timeout)

    monkeypatch.setattr(Connections, "ask", project.ask)
    monkeypatch.setattr(aio._Driver, "ask", ask_on_asyncio)
    for driver in (Driver, aio._Driver):
        monkeypatch.setattr(driver, "pause", pause)
    monkeypatch.setattr(shared, "sleep", project.sleep)
    for module in (shared, enqueuing):
        monkeypatch.setattr(module, "monotonic", lambda: project.now)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("DIDA_URL", raising=False)
    monkeypatch.chdir(tmp_path)
    yield project
    shared.close_all()


def test_it_connects_on_first_use_and_keeps_the_connection(project):
    with pytest.raises(Unavailable, match=r"cannot enqueue double: .*is not running.*dida up"):
        double.enqueue(2)
    project.start(3000)
    double.enqueue(2)
    project.asked.clear()
    assert double.enqueue(2).id == "r1"
    ((_, request),) = project.asked
    assert (request.operator, request.durable, request.wait) == (("double",), True, 0)


def test_wrong_arguments_are_refused_while_the_system_is_down(project):
    with pytest.raises(dida.InvalidValue, match="number"):
        double.enqueue()


def test_enqueue_gives_up_at_its_timeout(project):
    project.start(3000)
    double.enqueue(2)
    project.port = None
    with pytest.raises(Unavailable, match="the timeout is 15 s"):
        double.enqueue(2)
    assert project.now == pytest.approx(enqueuing.TIMEOUT, abs=1)


def test_a_forked_child_does_not_repeat_the_ids_of_its_parent(project, monkeypatch):
    project.start(3000)
    double.enqueue(2)
    monkeypatch.setattr(os, "getpid", lambda: 1)
    double.enqueue(2)
    assert len({request.id.partition(":")[0] for request in project.requests(Run)}) == 2


def test_a_run_follows_its_system_to_another_port(project):
    project.start(3000)
    run = double.enqueue(2)
    project.start(4000)
    project.asked.clear()
    assert run.value() == 4
    assert {port for port, _ in project.asked} == {4000}


@pytest.mark.parametrize("is_awaited", [False, True])
def test_a_wait_outlasts_a_restart_on_another_port(project, is_awaited):
    def restart():
        project.stop()
        project.on_pause = lambda: project.start(4000)

    async def wait():
        run = await double.afind("r1")
        restart()
        return await run.value()

    project.start(3000)
    if is_awaited:
        assert asyncio.run(wait()) == 4
    else:
        run = double.find("r1")
        restart()
        assert run.value() == 4


def test_a_run_asks_its_known_nodes_whatever_else_the_project_names(project, monkeypatch):
    project.start(3000)
    first, second = double.enqueue(2), double.enqueue(2)
    project.addresses.write_text("damaged")
    assert first.value() == 4
    monkeypatch.setenv("DIDA_URL", "localhost:4000")
    assert second.value() == 4


def test_a_run_of_a_given_url_does_not_move_to_the_projects_system(project, monkeypatch):
    project.start(4000)
    project.port = 3000
    monkeypatch.setenv("DIDA_URL", "localhost:3000")
    run = double.enqueue(2)
    monkeypatch.delenv("DIDA_URL")
    assert run.value() == 4


def test_an_awaited_run_waits_without_a_thread_on_shared_connections(project):
    async def main():
        runs = [await double.aenqueue(2) for _ in range(2)]
        return [await run.value() for run in runs]

    project.start(3000)
    assert asyncio.run(main()) == [4, 4]
    assert project.asked_on_asyncio == [Result, Result]
    ((_, driver),) = shared._systems.values()
    assert enqueuing._asyncio_drives[driver].__self__._lock is driver._lock


def test_the_asyncio_client_submits_only_a_task_as_durable(project):
    async def main():
        async with await dida.aio.connect() as d:
            await d.submit(double, 2)
            await d.options(durable=False).submit(double, 2)
            await d.submit(plain, 2)
            await d.call(double, 2)

    project.start(3000)
    asyncio.run(main())
    assert [request.durable for request in project.requests(Run)] == [True, False, None, None]


def test_a_test_without_the_fixture_sends_nothing_to_a_real_system(project, monkeypatch):
    monkeypatch.setattr("dida.client.connections.under_test.session.connect", "test")
    project.start(3000)
    with pytest.raises(dida.DidaError, match=r"cannot enqueue double.*dida_client.*dida_connect = real"):
        double.enqueue(2)
    assert project.asked == []


def test_a_test_with_the_fixture_reaches_no_system(project, dida_client, caplog):
    project.start(3000)
    assert double.enqueue(3).value() == 6
    assert (project.asked, caplog.messages) == ([], [])


def test_what_changes_between_two_sends_of_a_task_counts(project):
    project.start(3000)
    tags = {"round": "1"}
    tagged = double.options(tags=tags)
    tagged.enqueue(1)
    with dida.task_options(queue_key="ann"):
        tagged.enqueue(2)
    tagged.enqueue(number=3)
    tags["round"] = "2"
    tagged.enqueue(4)

    requests = project.requests(Run)
    seen = [(each.input, each.queue_key, each.tags["round"]) for each in requests]
    assert seen == [("1", "", "1"), ("2", "ann", "1"), ("3", "", "1"), ("4", "", "2")]
    assert requests[0].call.shape != requests[2].call.shape
    assert len({each.id for each in requests}) == 4


def test_a_block_around_the_first_send_does_not_stay(project):
    project.start(3000)
    urgent = double.options(priority=1)
    with dida.task_options(queue_key="ann"):
        urgent.enqueue(1)
    urgent.enqueue(2)
    assert [each.queue_key for each in project.requests(Run)] == ["ann", ""]


def test_the_delay_until_a_time_shrinks_from_send_to_send(project, monkeypatch):
    project.start(3000)
    later = double.options(delay=datetime.fromtimestamp(2_000_000_100, UTC))
    for now in (2_000_000_000, 2_000_000_060):
        monkeypatch.setattr(run_calls, "time_of_day", lambda now=now: now)
        later.enqueue(1)
    assert [each.delay for each in project.requests(Run)] == [100, 40]


def test_a_task_that_was_sent_to_a_real_system_runs_in_each_test_system(project, tmp_path):
    (tmp_path / "dida.toml").write_text("")
    project.start(3000)
    double.enqueue(1)
    for number in (2, 3):
        with local_client():
            assert double.enqueue(number).value() == 2 * number
    assert len(project.requests(Run)) == 1


def test_preparing_a_send_holds_no_lock_that_a_forked_child_would_inherit(project, monkeypatch):
    project.start(3000)
    prepare = enqueuing.PreparedSend

    def prepare_while_another_thread_sends(*arguments):
        monkeypatch.setattr(enqueuing, "PreparedSend", prepare)
        threads.submit(double.options(priority=2).enqueue, 2).result(timeout=5)
        return prepare(*arguments)

    monkeypatch.setattr(enqueuing, "PreparedSend", prepare_while_another_thread_sends)
    with ThreadPoolExecutor(1) as threads:
        double.options(priority=1).enqueue(1)
    assert [each.priority for each in project.requests(Run)] == [2, 1]
