"""Backups and recoveries as an operator makes them: of a project on one machine, and of a cluster."""

import json
import os
import shutil

import pytest

import dida
from tests.support.buckets import FakeS3
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

SECRET = {"DIDA_BACKUP_PASSPHRASE": "correct horse"}
CODE = """
import dida

@dida.operator
def double(number: int) -> int:
    return 2 * number

@dida.flow
async def waits(flow: dida.Flow, number: int) -> int:
    number = await flow.call(double, number)
    await flow.signal("go")
    return await flow.call(double, number)
"""


@pytest.fixture
def machine(tmp_path):
    made = []

    def make(number=0, config=""):
        made.append(Machine(tmp_path / str(len(made)), f"127.0.59.{number}"))
        (made[-1].folder / "operators").mkdir()
        (made[-1].folder / "operators/shop.py").write_text(CODE)
        if config:
            (made[-1].folder / "dida.toml").write_text(
                f"ports = {min(free_port() for _ in range(16))}\nworker-nodes = 1\n{config}"
            )
        return made[-1]

    yield make
    for each in made:
        each.power_off()


def backups(machine, dest, env=None):
    return json.loads(machine(f"backup list {dest} -o json", env))["backups"]


def eventually(machine, line, expected=""):
    def works():
        status, text = machine.run(line)
        return status == 0 and expected in text

    until(f"dida {line} prints {expected!r}", works, 60)


def test_a_project_is_drilled_and_recovered(machine, tmp_path):
    dest = tmp_path / "backups"
    content = os.urandom(2**21)
    live = machine(config=f'data = "{tmp_path}/data"\nblobs = "{tmp_path}/blobs"\nstorage-nodes = 2\n')
    live("up --detach")
    with live.connect() as client:
        client.storage.write("key", "saved")
        blob = client.blobs.put(content, keep=True)
        client.set_schedule("nightly", input=1, operators=["double"], every="1d")
        flow = client.submit("waits", 3).id
        plain = client.run(5, ["double"])
        plain.result(timeout=60)
        assert "1 blob (2.0 MiB new)" in live(f"backup create {dest}")
        client.storage.write("key", "later")
    assert "(0.0 MiB new)" in live(f"backup create {dest}")
    first, _ = backups(live, dest)

    drill = machine()
    assert "is still serving" in drill.refused(f"recover {dest}")
    assert "will run again" in drill(f"recover {dest} --new-cluster")
    drill("up --detach")
    with drill.connect() as client:
        assert [each.paused for each in (*client.queues(), *client.schedules())] == [True, True]
        assert client.blobs.open(blob).read() == content
        client.blobs.delete(blob)
        client.storage.write("key", "drill")
    drill.power_off()
    assert list((tmp_path / "blobs").glob("*.kept.*"))
    with live.connect() as client:
        assert client.storage.read("key").value == "later"
        assert not any(each.paused for each in client.queues())

    live.power_off()
    shutil.rmtree(tmp_path / "blobs")
    (tmp_path / "blobs").mkdir()
    assert "is empty or missing" in live.refused("up --detach")
    assert "s2.old-1" in live(f"recover {dest} --at {first['name']}")
    live("up --detach")
    with live.connect() as client:
        assert client.storage.read("key").value == "saved"
        assert client.blobs.open(blob).read() == content
        live(f"signal {flow} go")
        eventually(live, f"show {flow} -o value", "12")
    assert "done" in live(f"show {plain.id}")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_members_follow_a_cluster_that_is_recovered_from_a_bucket(machine):
    """They never rejoin. One that has joined after the backup is named until it has."""
    with FakeS3() as s3:
        s3.listen()
        env = SECRET | s3.variables
        server = machine(1, '[cluster]\nservers = ["127.0.59.1"]\n')
        worker, laptop, late = machine(4), machine(5), machine(6)
        server(f"up --host {server.name} --detach")
        worker.join(server, "worker")
        laptop.join(server, "admin")
        token = max(server("token new viewer grafana").split(), key=lambda word: len(word) == 43)
        laptop("put key saved")
        laptop("backup create s3://backups/shop", env)
        assert not any(b"PRIVATE KEY" in each or b"grafana" in each for each in s3.objects.values())
        late.join(server, "viewer")
        old_pid = laptop.nodes()[f"{worker.name}-w1"]["pid"]

        new = machine(1)
        recover = f"recover s3://backups/shop --host {new.name}"
        assert "is still serving" in new.refused(recover, env)
        server.power_off()
        said = new(recover, env)
    assert all(each in said for each in (f"{worker.name} (worker)", f"{laptop.name} (admin)", "grafana (viewer)"))
    new("up --detach")
    eventually(laptop, "get key", "saved")
    until("the worker has restarted", (worker.folder / ".dida/cluster/generation.json").exists, 60)
    late("get key")
    laptop.becomes("degraded", f"{late.name} joined after the backup")
    late.join(new, "viewer")
    late("get key")
    laptop.becomes("healthy")
    nodes = laptop.nodes()
    assert nodes[f"{worker.name}-w1"]["pid"] != old_pid
    with dida.connect(nodes["s1"]["url"], tls=str(server.folder / ".dida/cluster"), token=token) as client:
        assert client.storage.read("key").value == "saved"
    new(f"drain {new.name}-w1")
    with laptop.connect() as client:
        assert client.options(durable=True).run(4, ["double"]).result(timeout=60).output == "8"


def three_servers_and_a_worker(machine, dest):
    names = [f"127.0.59.{number}" for number in (11, 12, 13)]
    first = machine(11, f'[cluster]\nservers = {names}\n[backup]\nto = "{dest}"\nevery = "4s"\nkeep = 3\n')
    second, third, worker = machine(12), machine(13), machine(14)
    first(f"up --host {first.name} --detach", SECRET)
    second.join(first, "server", env=SECRET)
    third.join(first, "server", env=SECRET)
    worker.join(first, "worker")
    first.becomes("healthy")
    first("put key saved")
    return first, second, third, worker


@pytest.mark.long
@pytest.mark.timeout(600)
def test_scheduled_backups_outlive_a_server_but_not_the_majority(machine, tmp_path):
    """A drill on them adds none of its own."""
    dest = tmp_path / "shared"
    first, second, third, _ = three_servers_and_a_worker(machine, dest)
    first.power_off()
    before = backups(third, dest)[-1]["name"]
    until("another server makes backups", lambda: backups(third, dest)[-2:][0]["name"] > before, 60)
    times = [each["scheduled"] for each in backups(third, dest)]
    assert len(set(times)) == len(times) <= 5
    second.power_off()
    assert "no backup was made" in third.run(f"backup create {tmp_path}/stale")[1]
    assert "may be out of date" in third("backup data/s3 stale.backup")
    assert "is overdue on" in third.run("status")[1]
    third.power_off()

    drill = machine(15)
    drill(f"recover {dest} --new-cluster --host {drill.name}")
    drill("up --detach")
    eventually(drill, "get key", "saved")
    drill.becomes("healthy")
    drill.power_off()
    assert len({each["system"] for each in backups(third, dest)}) == 1


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_survivor_supersedes_the_servers_that_return(machine, tmp_path):
    first, second, third, worker = three_servers_and_a_worker(machine, tmp_path / "shared")
    third.power_off()
    assert "is still serving" in third.run("recover")[1]
    first(f"backup create {tmp_path}/shared")
    first.power_off()
    second.power_off()
    (worker.folder / "dida.toml").write_text("worker-nodes = [half edited")
    said = third("recover")
    assert "last served at" in said and "is newer (" in said
    first("up --detach", SECRET)
    second("up --detach", SECRET)
    eventually(first, "put key superseded")
    third("up --detach", SECRET)
    for each in (first, second):
        each.await_silence(60)
        assert "To rejoin" in each.refused("up --detach")
    until("the worker has restarted", (worker.folder / ".dida/cluster/generation.json").exists, 60)
    eventually(worker, "get key", "saved")
    for each in (first, second):
        each.join(third, "server", env=SECRET)
    third.becomes("healthy")
    assert list(first.folder.glob("data/s1.old-*"))
    third.power_off()
    eventually(worker, "get key", "saved")
