"""Plain `dida up` restarts what dies, `dida restart` applies new settings, and the verdict says how things are."""

import os
import shutil
import signal
import socket
import subprocess

import pytest
from playwright.sync_api import expect

from dida.machine.project.locate import read_state
from tests.support.apps import is_alive
from tools.harness.chromium import chromium
from tools.harness.machines import Machine
from tools.harness.netcat import Netcat
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system
SMALL = "--storage-nodes 1 --worker-nodes 1"


@pytest.fixture
def here(tmp_path):
    machine = Machine(tmp_path)
    machine.up = lambda more="": machine(f"up --detach --ports {free_port()} {more}")
    machine.kill = lambda id: os.kill(machine.nodes()[id]["pid"], signal.SIGKILL)
    yield machine
    machine.power_off()


def ask(node, line):
    with Netcat(int(node["url"].rpartition(":")[2])) as netcat:
        return netcat.ask(line)


def test_any_node_that_is_killed_comes_back(here):
    here.up("--worker-nodes 1")
    here("put k 1")
    assert int(here.nodes()["pcs"]["url"].rpartition(":")[2]) != 10_000
    with here.connect() as d:
        for id in ("w1", "s1", "sc1", "pcs", "s2"):
            os.kill(pid := next(node["pid"] for node in d.status() if node["id"] == id), signal.SIGKILL)
            until(
                f"{id} is back",
                lambda: any(it["id"] == id and it.get("pid", pid) != pid for it in d.status()),  # noqa: B023
            )
            until("it is healthy", lambda: d.health().verdict == "healthy")
    assert here("run k IncrementOperator") == "2"
    assert here.run("status --check")[0] == 0
    here("drain w1")  # this PCS has not started it, and so gets no exit status
    assert "stays down" in here.becomes("down: no worker is ready", "w1 is dead")
    here("down")
    here.await_silence()


@pytest.mark.release
@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)")
def test_every_page_shows_the_verdict(here):
    here.up("--storage-nodes 1 --restart never")
    with chromium() as browser:
        page = browser.new_context(base_url=read_state(here.folder / ".dida").http).new_page()
        page.goto("/")
        expect(page.locator("#verdict")).to_have_text("healthy")
        here.kill("w2")
        verdict = here.becomes("degraded: w2 is dead (signal SIGKILL; it stays down until dida restart w2)")
        assert here.run("status --check")[0] == 1
        for path in ("/", "/runs", "/queues", "/nodes"):
            page.goto(path)
            expect(page.locator("#verdict")).to_have_text(verdict, timeout=15_000)
        expect(page.get_by_role("row").filter(has_text="w2")).to_contain_text("signal SIGKILL")
        here("restart w2")
        expect(page.locator("#verdict")).to_have_text("healthy", timeout=15_000)
        ask(here.nodes()["pcs"], "crash g1")
        expect(page.locator("#verdict")).to_contain_text("unknown", timeout=15_000)


def test_what_was_stopped_on_purpose_stays_down_until_a_restart(here):
    here.up("--storage-nodes 1 --worker-nodes 3 --data data")
    nodes = here.nodes()
    here("drain w1")
    os.kill(nodes["w2"]["pid"], signal.SIGTERM)
    ask(nodes["pcs"], "crash w3")
    here.kill("s1")
    assert here.becomes("down: no worker", "w1 is dead", "w2 is dead", "w3 is dead").count("stays down") == 3
    until("s1 is back", lambda: here.nodes()["s1"]["state"] == "ready")
    assert [here.nodes()[id]["state"] for id in ("w1", "w2", "w3")] == ["dead"] * 3
    assert here.run("status --check")[0] == 3
    here("restart workers")
    here.becomes("healthy")


def test_restart_applies_changed_settings(here):
    config = here.folder / "dida.toml"
    config.write_text("storage-nodes = 2\nworker-nodes = 2\n")
    here.up()
    here("put k v")
    before = here.nodes()
    config.write_text('storage-nodes = 3\nworker-nodes = 1\n[storage]\nmax-memory = "300M"\n[queues.mail]\nrate = 2\n')
    here("restart")
    here.becomes("healthy")
    after = here.nodes()
    assert after.keys() == before.keys() - {"w2"} | {"s3"}
    assert all(after[id]["pid"] != before[id]["pid"] for id in ("s1", "s2", "w1", "sc1"))
    assert (after["s1"]["max_memory"], here("get k")) == (300 * 2**20, "v")
    assert "mail" in here("queue list")
    for text, said in (
        ('data = "data"', "data cannot change while the system runs"),
        ("storage-nodes = 2", "storage-nodes cannot shrink"),
        ("[worker]\nthread = 1", "did you mean threads?"),
    ):
        config.write_text(text)
        assert said in here.refused("restart")
    config.write_text("")
    assert "this machine has s1" in here.refused("restart w9")
    assert here.nodes()["w1"]["pid"] == after["w1"]["pid"]


def test_a_group_that_comes_back_empty_is_data_loss(here):
    (here.folder / "dida.toml").write_text("[queues.mail]\nrate = 2\n")
    here.up(f"{SMALL} --memory")
    assert "only copy" in here.refused("restart all")
    here.kill("s1")
    here.becomes("degraded: data loss")
    until("the declared queue is back", lambda: "mail" in here.run("queue list")[1])
    assert "data loss" in (here.folder / ".dida/up.log").read_text()


@pytest.mark.release
def test_a_node_that_cannot_start_is_reported_with_its_error(here):
    here.up(f"{SMALL} --data data")
    ask((nodes := here.nodes())["pcs"], "crash w1")
    with socket.create_server(("127.0.0.1", int(nodes["w1"]["url"].rpartition(":")[2]))):
        status, text = here.run("restart w1")
        assert status == 3 and "w1 cannot start" in text and "address already in use" in text
        here.becomes("down", "keeps dying", "address already in use")
    here.becomes("healthy")
    here("down")
    (here.folder / "data/s1/identity.json").write_text("{")
    status, text = here.run(f"up --detach {SMALL} --data data --ports {free_port()}")
    assert status == 3 and "s1 cannot start" in text and "identity.json is damaged" in text
    here.await_silence()


@pytest.mark.release
@pytest.mark.parametrize("with_pcs", [False, True])
def test_up_after_its_own_process_was_killed(here, with_pcs):
    here.up(f"{SMALL} --data data")
    here("put k v")
    old = here.nodes()
    supervisor = read_state(here.folder / ".dida").pid
    os.kill(supervisor, signal.SIGSTOP)
    for pid in [old["pcs"]["pid"]] * with_pcs + [supervisor]:
        os.kill(pid, signal.SIGKILL)
    until("it has ended", lambda: not is_alive(supervisor))
    here.up(f"{SMALL} --data data")
    assert here("get k") == "v"
    assert not any(is_alive(old[id]["pid"]) for id in ("s1", "w1", "sc1", "pcs"))


def test_the_command_line_of_the_systemd_unit(here):
    assert "dida init" in here.refused("service")
    (here.folder / "dida.toml").write_text(f'data = "data"\nstorage-nodes = 1\nports = {free_port()}\n')
    text = here("service")
    unit = dict(line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))
    assert unit["OOMPolicy"] == "continue"
    assert "After=network-online.target" in text.splitlines()
    assert unit["WorkingDirectory"] == str(here.folder)
    if shutil.which("systemd-analyze"):
        (file := here.root / "dida.service").write_text(text)
        assert subprocess.run(["systemd-analyze", "verify", file], capture_output=True).stderr == b""
    with here.popen(unit["ExecStart"].split(), stdout=subprocess.DEVNULL) as process:
        until("it has started", (here.folder / ".dida/system.json").exists, 60)
        here.becomes("healthy")
        process.terminate()
        assert process.wait(60) == int(unit["SuccessExitStatus"])
    here.await_silence()
