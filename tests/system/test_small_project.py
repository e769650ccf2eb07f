"""A project with one storage node and one worker grows, shrinks, restarts and becomes a cluster."""

import os
import shutil
import subprocess
from itertools import count
from pathlib import Path

import pytest

from dida.base.timestamps import covers
from dida.storage.disk import archive, shrinking
from dida.storage.disk.folder import storage_folders
from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.release

HOLD = """
import pathlib, time, dida

@dida.operator(isolation="pool", timeout=80)
def hold(name: str) -> str:
    with open(f"{name}.began", "a") as file:
        file.write("x")
    while not pathlib.Path(f"{name}.go").exists():
        time.sleep(0.02)
    return name
"""


@pytest.fixture
def here(tmp_path):
    machine = Machine(tmp_path / "here", "127.0.67.1")
    machine("init")
    (machine.folder / "operators/hold.py").write_text(HOLD)
    config = machine.folder / "dida.toml"
    config.write_text(f"ports = {free_port()}\n{config.read_text()}\n[worker]\nprocesses = 2\n")
    yield machine
    machine.power_off()


def check_every_interruption(original, scratch, change):
    """Interrupt a change before each of its renames in turn. The next attempt must still keep the records of s3."""
    expected = archive.show(original / "s3")["records"]
    assert archive.show(original / "s1")["records"] < expected
    updates = archive.describe_copy(original / "s3").updates
    for point in count():
        data = shutil.copytree(original, scratch / str(point), copy_function=os.link)
        calls = count(-point)

        def rename(source, target, calls=calls):
            if next(calls) == 0:
                raise KeyboardInterrupt
            os.rename(source, target)

        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Path, "rename", rename)
                change(data)
            break
        except KeyboardInterrupt:
            change(data)
        assert storage_folders(data) == [data / "s1"]
        assert archive.show(data / "s1")["records"] == expected
        assert covers(archive.describe_copy(data / "s1").earlier_updates, updates)
        assert not list(data.glob("*shrinking*"))
    assert point > 4


def test_from_one_storage_node_to_three_and_back_while_the_first_is_stale(here, tmp_path):
    with (here.folder / "dida.toml").open("a") as file:
        file.write("drain = 5\n")  # so that a stop interrupts the held steps
    here("up --detach")
    here("put early 1")
    here("down")
    here("up --detach --storage-nodes 3")
    here.power_off()
    assert "records are kept" in here("up --detach")  # an idle system has lost nothing in the power cut
    assert here("get early") == "1"
    here("down")
    for folder in here.folder.glob("data/*.old-1"):
        shutil.rmtree(folder)
    here("up --detach --storage-nodes 3 --restart never")
    os.kill(here.nodes()["s1"]["pid"], 9)
    here("put late 2")
    runs = [here(f"run {name} Greet hold Greet --detach {flag}") for name, flag in (("a", ""), ("b", "--durable"))]
    until("both runs are under way", lambda: len(list(here.folder.glob("*.began"))) == 2)
    here("down")
    data = here.folder / "data"
    check_every_interruption(data, tmp_path / "lower", lambda it: shrinking.shrink(it, 1, None, True, print))
    check_every_interruption(data, tmp_path / "found", lambda it: shrinking.prepare_founding(it, "dida", print))
    for began in here.folder.glob("*.began"):
        began.with_suffix(".go").touch()
    assert "s1.old-1 s2.old-1 s3.old-1" in here("up --detach")
    with here.connect() as d:
        assert [d.find(run).result(timeout=30).output for run in runs] == [
            f"Hello Hello {name}, visit 1, visit 1" for name in "ab"
        ]
        assert [d.state.get(key, int) for key in ("early", "late", "visits/a", "visits/b")] == [1, 2, 1, 1]
    here.becomes("healthy")


def check_restart_during_a_long_step(here, long, second, third):
    def has_begun(name):
        return (here.folder / f"{name}.began").exists()

    before = here.nodes().keys()
    here(f"run {long} hold --durable --detach")
    until("the long step runs", lambda: has_begun(long))
    with here.popen([*DIDA, "restart", "workers"], stdout=subprocess.PIPE) as restart:
        assert any("takes new steps" in line for line in restart.stdout)
        for name in (second, third):
            here(f"run {name} hold --durable --detach")
        until("the free process is used", lambda: has_begun(second))
        here("run Ada welcome")
        assert not has_begun(third)
        (here.folder / f"{long}.go").touch()
        until("the long step's process is used", lambda: has_begun(third))
        for name in (second, third):
            (here.folder / f"{name}.go").touch()
        restart.communicate(timeout=60)
    assert restart.returncode == 0
    assert {each.read_text() for each in here.folder.glob("*.began")} == {"x"}
    here.becomes("healthy")
    until("the stand-in is gone", lambda: here.nodes().keys() == before)


def test_the_only_worker_has_a_stand_in_before_and_after_founding_a_cluster(here):
    here("up --detach")
    check_restart_during_a_long_step(here, *"abc")
    here("down")
    with (here.folder / "dida.toml").open("a") as file:
        file.write("[cluster]\n")
    assert "no effect" not in here(f"up --detach --host {here.name}")
    check_restart_during_a_long_step(here, *"def")
    assert here("get visits/Ada") == "2"
