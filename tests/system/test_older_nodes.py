"""A real node of 0.13.0 is refused when it registers or joins, and one of 0.14.0 is not."""

from contextlib import closing, suppress
from urllib.request import urlopen

import pytest

import dida
from dida.errors import BadRequest
from dida.protocols.wire.live import LEDGER_FORMAT
from tests.support.apps import write
from tests.support.releases import PREVIOUS_COMMIT, REFUSED_COMMIT, Nodes, install_package
from tools.harness.machines import Machine
from tools.harness.nodes import ROOT, free_port, until

ADVICE = "stop all machines, upgrade them, then start them again"
TASKS = """
import dida

@dida.task
def double(number: int) -> int:
    return 2 * number
"""


def refusal(node):
    return f"{node} runs DIDA 0.13.0 and is refused, since a rolling upgrade needs 0.14.0 or later: {ADVICE}"


@pytest.fixture(scope="module")
def refused(tmp_path_factory):
    return install_package(REFUSED_COMMIT, tmp_path_factory.mktemp("refused"))


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return install_package(PREVIOUS_COMMIT, tmp_path_factory.mktemp("previous"))


@pytest.fixture
def nodes(tmp_path):
    write(tmp_path, {"operators/tasks.py": TASKS})
    with closing(Nodes(tmp_path)) as made:
        yield made


def await_line(line, *nodes):
    until(f"all have logged: {line}", lambda: all(line in node.output for node in nodes))


def assigned(scheduler):
    with dida.connect(f"127.0.0.1:{scheduler.port}") as d:
        return {worker["id"]: worker["assigned"] for worker in d.workers()}


@pytest.mark.release
def test_a_worker_that_registers_gets_no_work_until_it_is_upgraded(nodes, refused, previous):
    """Both sides log the line, and the status has it. A run that waits for a worker does not slip through."""
    nodes.storage(1).wait_ready()
    scheduler = nodes.start("scheduler", "sc1", f"--storage 1=s1@{nodes.url('s1')}").wait_ready()
    accepted = nodes.worker("w1", previous)
    until("w1 has registered", lambda: "w1" in scheduler.status()["alive"])

    with dida.connect(nodes.url("sc1")) as d:
        assert d.options(durable=True).submit("double", 0).value(60) == 0
        before = assigned(scheduler)
        accepted.kill()
        run = d.options(durable=True).submit("double", 1)
        old = nodes.worker("w1", refused)
        await_line(refusal("the worker w1"), scheduler, old)
        assert scheduler.status()["problems"] == [refusal("the worker w1")]
        assert scheduler.output.count(ADVICE) == 1
        assert assigned(scheduler) == before

        old.end()
        nodes.worker("w1")
        assert run.value(60) == 2
    assert "problems" not in scheduler.status()


@pytest.mark.release
def test_of_two_configured_workers_only_that_of_the_previous_release_gets_work(nodes, refused, previous):
    nodes.start("worker", "w1", "--operators operators", refused).wait_ready()
    nodes.start("worker", "w2", "--operators operators", previous).wait_ready()
    scheduler = nodes.start("scheduler", "sc1", f"--worker w1={nodes.url('w1')}").wait_ready()
    assert scheduler.ask(f"worker w2 {nodes.url('w2')}").startswith("ok")
    await_line(refusal("the worker w1"), scheduler)
    until("w2 is accepted", lambda: "w2" in scheduler.status()["alive"])

    with dida.connect(nodes.url("sc1")) as d:
        for run in [d.submit("double", number) for number in range(6)]:
            run.value(60)
    assert assigned(scheduler) == {"w1": 0, "w2": 6}


def test_a_scheduler_cannot_use_the_storage(nodes, refused, previous):
    storage = nodes.storage(1).wait_ready()
    old = nodes.scheduler("sc1", refused)
    await_line(refusal("the scheduler sc1"), storage, old)
    assert not old.status().get("leading")
    assert "sc1" not in storage.ask("system")

    old.end()
    accepted = nodes.scheduler("sc1", previous).wait_ready()
    until("it leads", lambda: accepted.status().get("leading"))


@pytest.mark.release
def test_a_standby_does_not_hold_back_the_format_that_keeps_it_from_leading(nodes, refused, previous):
    """Storage of the previous release lets it stand by, so the leader has to refuse it."""
    nodes.storage(1, previous).wait_ready()
    first = nodes.scheduler("sc1", previous).wait_ready()
    until("it leads", lambda: first.status().get("leading"))
    old = nodes.scheduler("sc2", refused).wait_ready()
    await_line("standing by", old)
    first.kill()
    old.pause()
    leader = nodes.scheduler("sc1").wait_ready()
    until("it leads", lambda: leader.status().get("leading"))
    old.resume()
    nodes.worker("w1")

    await_line(refusal("the scheduler sc2"), leader)
    until("the format has risen", lambda: leader.status().get("format_in_use") == LEDGER_FORMAT)
    assert refusal("the scheduler sc2") in leader.status()["problems"]


def test_a_storage_node_cannot_join(nodes, refused, previous):
    first = nodes.storage(1).wait_ready()
    old = nodes.storage(2, refused)
    await_line(refusal(f"the storage node at {nodes.url('s2')}"), first, old)
    assert first.status()["alive"] == ["s1"]
    assert not old.status()["ready"]

    old.end()
    nodes.storage(2, previous).wait_ready()
    assert first.status()["alive"] == ["s1", "s2"]


@pytest.mark.release
def test_a_storage_node_stays_out_of_an_older_group(nodes, refused):
    """That is how a rolling upgrade from such a release would begin."""
    old = nodes.storage(1, refused).wait_ready()
    new = nodes.storage(2)
    await_line(refusal(f"the storage node at {nodes.url('s1')}"), new)
    assert not new.status()["ready"]
    assert old.ask("write key value").startswith("ok")


@pytest.mark.release
def test_a_machine_that_joins_is_refused_once_it_runs(tmp_path, refused):
    """During `dida join`, it has no process that could tell its release."""
    server = Machine(tmp_path / "server", "127.0.50.1", ["env"])
    old = Machine(tmp_path / "old", "127.0.50.2", ["env", f"PYTHONPATH={refused}"])

    def has_logged(machine, line):
        return any(line in path.read_text() for path in machine.folder.rglob("*.log"))

    try:
        (server.folder / "dida.toml").write_text(f"ports = {free_port()}\nworker-nodes = 1\n[cluster]\n")
        server(f"up --host {server.name} --detach")
        old.join(server, "worker")
        server.becomes("degraded", ADVICE)
        until("the server has refused it", lambda: has_logged(server, refusal(f"the machine {old.name}")))
        until("its worker has logged the refusal", lambda: has_logged(old, ADVICE))

        old("down")
        old.prefix = ["env"]
        old("up --detach")
        server.becomes("healthy")
    finally:
        old.power_off()
        server.power_off()


def is_ready(gateway):
    with suppress(OSError), urlopen(f"{gateway}/readyz", timeout=2):
        return True
    return False


def test_a_gateway_of_the_previous_release_drops_no_option_in_silence(nodes, previous):
    nodes.storage(1, ROOT, "--data s1").wait_ready()
    scheduler = nodes.scheduler("sc1").wait_ready()
    nodes.worker("w1").wait_ready()
    until("the format is in use", lambda: scheduler.status().get("format_in_use") == LEDGER_FORMAT)
    nodes.start("http", "g1", f"--scheduler {nodes.url('sc1')}", previous)
    url = f"http://{nodes.url('g1')}"
    until("the gateway is ready", lambda: is_ready(url))

    with dida.connect(url, deadline=60) as d:
        assert d.options(unique="k", debounce=0.1).submit("double", 2).value() == 4
        with pytest.raises(BadRequest, match="too old for the option batch"):
            d.options(unique="k", debounce="1h", batch=100).submit("double", [1])
        for name in ("user7.daily", "user8.daily"):
            d.set_schedule(name, 1, task="double", every="1d")
        assert [each.name for each in d.schedules("user7.")] == ["user7.daily"]
        with pytest.raises(BadRequest, match="too old for the option queue_key"):
            d.set_schedule("user9.daily", 1, task="double", every="1d", queue_key="user9")
