"""Servers join and leave under load, while a worker machine and a client go on without joining again."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.machines import Machine
from tests.system.test_cluster_hosts import APP, Load
from tools.harness.nodes import ROOT, free_port

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]
FIXED_LIST_RELEASE = "9d2203a"


@pytest.fixture
def machines(tmp_path):
    made = [Machine(tmp_path / str(number), f"127.0.47.{number}") for number in range(1, 8)]
    yield made
    for each in made:
        each.power_off()


def found(first, worker, laptop, settings=""):
    (first.folder / "dida.toml").write_text(f"ports = {free_port()}\nworker-nodes = 1\n[cluster]\n{settings}")
    first(f"up --host {first.name} --detach")
    worker.join(first, "worker")
    laptop.join(first, "admin")
    (laptop.folder / "shop.py").write_text(APP)
    (laptop.folder / "dida.toml").write_text(f'[app]\nmodules = ["shop"]\n[cluster]\n{settings}')
    laptop("deploy")


def storage_when_healthy(machine):
    machine.becomes("healthy")
    return sorted(id for id, node in machine.nodes().items() if node["role"] == "storage")


def test_one_server_becomes_three_five_one_and_three(machines):
    first, second, third, fourth, fifth, worker, laptop = machines
    found(first, worker, laptop)
    with Load(laptop) as load:
        assert "tolerate no loss" in second.join(first, "server")
        assert "tolerate no loss" not in third.join(second, "server")
        assert storage_when_healthy(laptop) == ["s1", "s2", "s3"]
        with ThreadPoolExecutor() as threads:
            list(threads.map(Machine.join, (fourth, fifth), (first, third), ("server", "server")))
        assert storage_when_healthy(laptop) == ["s1", "s2", "s3", "s4", "s5"]

        first("leave")
        assert "dida recover --new-cluster" in laptop(f"remove {second.name}")
        second.await_silence(60)
        load.goes_on()
        fourth.power_off()
        assert "no majority" in fifth.refused("leave")
        assert "no majority" in laptop.refused(f"remove {fifth.name}")
        laptop(f"remove {fourth.name}")
        fifth("leave")
        fourth.run("up --detach")
        fourth.await_silence(60)
        assert storage_when_healthy(laptop) == ["s3"]
        load.goes_on()

        third.power_off()
        third("up --detach")
        second.join(third, "server")
        first.join(third, "server")
        assert storage_when_healthy(worker) == ["s1", "s2", "s3"]
        assert list(worker.nodes()[f"{worker.name}-w1"]["schedulers"].values()) == ["registered"] * 3
        load.goes_on()
    assert load.errors == []
    first.power_off()
    second.power_off()
    assert "dida recover" in third.refused(f"remove {first.name}")


def test_a_cluster_with_a_fixed_list_upgrades_and_grows(machines, tmp_path):
    archive = subprocess.run(["git", "archive", FIXED_LIST_RELEASE], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("this checkout lacks the earlier release")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=tmp_path, check=True)
    first, second, third, fourth, fifth, worker, laptop = machines
    for each in (first, second, third, worker, laptop):
        each.prefix = ["env", f"PYTHONPATH={tmp_path}"]
    found(first, worker, laptop, f"servers = {[first.name, second.name, third.name]}\n")
    second.join(first, "server")
    third.join(first, "server")
    with Load(laptop) as load:
        for each in (first, second, third, worker):
            if each is not first:
                refusal = fourth.refused(f"{first('invite --role server')} --host {fourth.name} --detach")
                assert "until every machine is upgraded" in refusal and each.name in refusal
            each("down")
            each.prefix = ["env"]
            each("up --detach")
            first.becomes("healthy")
            load.goes_on()
        fourth.join(first, "server")
        fifth.join(second, "server")
        assert storage_when_healthy(worker) == ["s1", "s2", "s3", "s4", "s5"]
        load.goes_on()
    assert load.errors == []
