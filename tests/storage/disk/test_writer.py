"""The process that writes the log."""

import errno
import os
import select
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from dida.storage.disk import writer
from dida.storage.disk.log import Found, Log, read, segments
from tools.harness.nodes import until


def test_a_failed_sync_is_not_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The system may have dropped the pages, and report no error the next time: nothing more is confirmed."""
    Log(tmp_path, Found()).close()
    batches = [b"first\n", b"second\n", b"third\n"]
    sent = b"".join(writer.HEADER.pack(len(batch), True) + batch for batch in batches)
    replies: list[str] = []
    syncs: list[int] = []

    def sync(file: int) -> None:
        syncs.append(file)
        if len(syncs) == 2:
            raise OSError(errno.EIO, "input/output error")

    monkeypatch.setattr(os, "fdatasync", sync)
    monkeypatch.setattr(writer, "_say", replies.append)
    mine, theirs = os.pipe()
    os.write(theirs, sent)
    os.close(theirs)
    monkeypatch.setattr(signal, "signal", lambda number, action: None)
    with os.fdopen(mine) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert writer.main([str(tmp_path), "0", "1024"]) == writer.FAILED
    assert replies == ["done", "failed input/output error"]
    assert len(syncs) == 2


@pytest.mark.system
def test_an_idle_log_gets_the_newest_mark(tmp_path: Path) -> None:
    """So does one that ends. Rot in the last batch would look like a torn end otherwise, and be cut off in silence."""
    command = [sys.executable, "-m", "dida.storage.disk.writer", str(tmp_path), "0", "0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        process.stdin.write(writer.HEADER.pack(4, True) + b"one\n")
        until("a mark covers it", lambda: read(tmp_path).content == b"one\n")
        process.communicate(writer.HEADER.pack(4, True) + b"two\n")
    assert read(tmp_path).content == b"one\ntwo\n"


class Killed(BaseException):
    pass


@pytest.mark.parametrize("then", ["idle", "shutdown"])
def test_the_last_batch_is_marked_as_synced(then: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the mark, corruption of that batch would look like a torn write."""
    is_idle = then == "idle"
    received = [writer.HEADER.pack(4, True), b"one\n", Killed() if is_idle else b""]
    monkeypatch.setattr(select, "poll", lambda: Mock(poll=lambda timeout=None: timeout is None or not is_idle))
    monkeypatch.setattr(sys, "stdin", Mock(buffer=Mock(read=Mock(side_effect=received))))
    monkeypatch.setattr(signal, "signal", lambda number, action: None)
    monkeypatch.setattr(writer, "_say", lambda text: None)
    monkeypatch.setattr(writer, "MAX_RESERVE_BYTES", 1024)
    with suppress(Killed):
        writer.main([str(tmp_path), "0", "0"])
    assert read(tmp_path).content == b"one\n"


def test_an_idle_node_works_off_the_backlog_that_came_during_a_checkpoint(tmp_path, monkeypatch):
    batches = [writer.HEADER.pack(4, True), b"one\n", writer.HEADER.pack(4, True), b"two\n", b""]
    started, polls = [], iter([None, 0, 0])  # the first process is still running when the second batch comes

    def start(command, **pipes):
        started.append(int(command[-1]))
        return Mock(poll=lambda: next(polls), returncode=0, stderr=Mock(read=bytes))

    def poll(timeout=None):
        """Return whether a batch has come. The second one does at once, and then the node is idle."""
        return timeout is None or len(batches) > 1

    monkeypatch.setattr(select, "poll", lambda: Mock(poll=poll))
    monkeypatch.setattr(sys, "stdin", Mock(buffer=Mock(read=lambda length: batches.pop(0))))
    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setattr(writer, "Log", partial(Log, segment=8))
    for name, value in {"SEGMENT_BYTES": 8, "MAX_RESERVE_BYTES": 1024, "_say": print}.items():
        monkeypatch.setattr(writer, name, value)
    writer._write(tmp_path, 0, 0)
    assert len(started) == 2
    assert started[-1] == segments(tmp_path)[-1]


def test_an_idle_node_hears_that_its_checkpoint_has_found_rot(tmp_path, monkeypatch):
    batches, replies = [writer.HEADER.pack(4, True), b"one\n", b""], []
    process = Mock(returncode=os.EX_DATAERR, stderr=Mock(read=lambda: b"a segment is damaged\n"))
    monkeypatch.setattr(select, "poll", lambda: Mock(poll=lambda timeout=None: timeout is None))
    monkeypatch.setattr(sys, "stdin", Mock(buffer=Mock(read=lambda length: batches.pop(0))))
    monkeypatch.setattr(subprocess, "Popen", Mock(return_value=process))
    for name, value in {"SEGMENT_BYTES": 0, "MAX_RESERVE_BYTES": 1024, "_say": replies.append}.items():
        monkeypatch.setattr(writer, name, value)
    writer._write(tmp_path, 0, 0)
    assert replies == ["done", "rot a segment is damaged"]


def test_a_checkpoint_that_failed_while_the_node_was_idle_is_tried_again_with_each_trial(tmp_path, monkeypatch):
    """A full node takes no writes, so no new segment would start the checkpoint that gives it room."""
    write, trial = [writer.HEADER.pack(4, True), b"one\n"], [writer.HEADER.pack(0, True), b""]
    batches = [*write, *write, *trial, *trial, b""]
    start = Mock(return_value=Mock(returncode=1, stderr=Mock(read=lambda: b"no space left\n")))
    monkeypatch.setattr(select, "poll", lambda: Mock(poll=lambda timeout=None: timeout is None))
    monkeypatch.setattr(sys, "stdin", Mock(buffer=Mock(read=lambda length: batches.pop(0))))
    monkeypatch.setattr(subprocess, "Popen", start)
    for name, value in {"SEGMENT_BYTES": 0, "MAX_RESERVE_BYTES": 1024, "_say": print}.items():
        monkeypatch.setattr(writer, name, value)
    writer._write(tmp_path, 0, 0)
    assert start.call_count == 3
