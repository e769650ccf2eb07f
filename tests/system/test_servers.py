"""Servers join and leave under load, while a worker machine and a client go on without joining again."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.support.cluster_hosts import APP, Load
from tools.harness.machines import Machine
from tools.harness.nodes import free_port

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture
def machines(tmp_path):
    made = [Machine(tmp_path / str(number), f"127.0.47.{number}") for number in range(1, 8)]
    yield made
    for each in made:
        each.power_off()


def found(first, worker, laptop):
    (first.folder / "dida.toml").write_text(f"ports = {free_port()}\nworker-nodes = 1\n[cluster]\n")
    first(f"up --host {first.name} --detach")
    worker.join(first, "worker")
    laptop.join(first, "admin")
    (laptop.folder / "shop.py").write_text(APP)
    (laptop.folder / "dida.toml").write_text('[app]\nmodules = ["shop"]\n[cluster]\n')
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
