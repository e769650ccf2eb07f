"""A blocking call that makes no progress is named, and a long transfer is not."""

import os
from threading import Thread

import pytest
from twisted.internet.error import ProcessTerminated
from twisted.python.failure import Failure

from dida.blobs import stalls as module
from dida.blobs.files import MARKER, Directory, prepare_directory
from dida.blobs.stalls import Stalls, stalls
from dida.protocols.wire.grammar import to_json
from dida.worker.hosts import child
from dida.worker.runner.messages import TO_WORKER, Stalled
from tools.harness.nodes import until


class Clock:
    now = 0.0


@pytest.fixture
def clock(monkeypatch):
    made = Clock()
    monkeypatch.setattr(module, "monotonic", lambda: made.now)
    return made


def test_a_call_is_stalled_until_it_progresses_or_returns(clock):
    noted, seen = Stalls(), []
    with noted.call("the store"):
        for step in (19, 2, noted.on_progress, 19, 2):
            if callable(step):
                step()
            else:
                clock.now += step
                seen.append(bool(noted.stalled()))
    assert (seen, noted.stalled()) == ([False, True, False, True], [])


def test_a_call_gets_time_for_its_bytes(clock):
    noted = Stalls()
    with noted.call("the store", 60 * 2**20):
        clock.now += 75
        assert not noted.stalled()
        clock.now += 10
        assert noted.problems() == ["the store has not answered for over 20 s: check its disk or mount"]


def test_the_report_of_a_child_outlasts_it_for_a_while(clock):
    noted = Stalls()
    noted.on_report(1, ["the store"])
    clock.now += 1000
    noted.on_child_ended(1)
    clock.now += 29
    assert noted.stalled() == ["the store"]
    clock.now += 2
    assert not noted.stalled()


def test_a_slow_transfer_and_an_open_listing_are_no_calls(clock, tmp_path):
    directory = Directory(str(tmp_path), prepare_directory(str(tmp_path)))
    with directory.draft() as draft:
        draft.write(b"first")
        clock.now += 75
        assert not stalls.stalled()
        draft.commit("blob")

    listing = directory.sizes()
    with directory.open("blob") as file:
        assert next(listing) and file.read(1) == b"f"
        clock.now += 75
        assert not stalls.stalled()
    assert len(list(listing)) == 1


def test_a_hung_directory_is_named_until_it_answers(clock, tmp_path):
    directory = Directory(str(tmp_path), id := prepare_directory(str(tmp_path)))
    (tmp_path / MARKER).unlink()
    os.mkfifo(tmp_path / MARKER)
    stuck = Thread(target=directory.modified, args=("blob",))
    stuck.start()

    def is_named():
        clock.now += 21
        return stalls.stalled() == [f"the blob store {tmp_path}"]

    until("the store is named", is_named)
    (tmp_path / MARKER).write_text(id)
    stuck.join()
    assert not stalls.stalled()


def test_a_read_that_hangs_is_named(clock, tmp_path):
    os.mkfifo(tmp_path / "blob")
    with open(tmp_path / "blob", "r+b", buffering=0) as writer, Directory(str(tmp_path), "").open("blob") as file:
        stuck = Thread(target=file.read, args=(1,))
        stuck.start()

        def is_named():
            clock.now += 21
            return stalls.stalled() == [f"the blob store {tmp_path}"]

        try:
            until("the store is named", is_named)
        finally:
            writer.write(b"x")
            stuck.join()


def test_a_worker_drops_the_report_of_a_process_that_has_ended(clock, monkeypatch):
    monkeypatch.setattr(child, "stalls", noted := Stalls())
    process = child.ChildProcess(None, 1000)
    process.on_exit = lambda status: None
    process.childDataReceived(TO_WORKER, to_json(Stalled(0, ["the store"])) + b"\n")
    assert noted.stalled() == ["the store"]

    process.processExited(Failure(ProcessTerminated(signal=9)))
    clock.now += 31
    assert not noted.stalled()
