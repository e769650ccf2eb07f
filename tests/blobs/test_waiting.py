"""Large values hold up no event loop, use up no flow's time, and make no client wait forever."""

import asyncio
import gc
import hashlib
import io
import os
import queue
import threading
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred

import dida
from dida.blobs import timed
from dida.blobs.references import pack
from dida.blobs.store import prepare, store_at
from dida.client.connections.driver import Driver
from dida.client.requests.conversation import Conversation
from dida.functions.link import AttemptContext
from dida.protocols.wire.flows import SEMANTICS, Event, Turn
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.records import StepMeta
from dida.worker.runner.attempt import Attempt
from dida.worker.runner.loops import run_in_this_task
from dida.worker.runner.messages import Start
from dida.worker.runner.policy import operator_of
from dida.worker.runner.printing import Printed
from dida.worker.runner.turns import MAX_CONVERSION_SECONDS, Turns
from tests.worker.support.threads import Reactor
from tools.harness.nodes import until

BYTES = bytes(2**21)


@pytest.fixture
def location(tmp_path):
    return prepare(str(tmp_path))


@pytest.fixture
def threads(monkeypatch):
    """The threads in which anything is hashed."""
    found, original = [], hashlib.sha256
    monkeypatch.setattr(hashlib, "sha256", lambda *data: found.append(threading.current_thread()) or original(*data))
    return found


def test_an_async_step_decodes_and_hashes_off_its_loop(location, threads):
    @dataclass
    class Page:
        text: str

        def __post_init__(self):
            threads.append(threading.current_thread())

    async def render(page) -> bytes:
        return BYTES

    render.__annotations__["page"] = Page
    store_at(location).save((input := pack(f'{{"text": "{"x" * 2**20}"}}', "it")).contents)
    threads.clear()
    operator, link = operator_of(dida.operator(render).__dida__, 30), AttemptContext(blobs=location, room=2**19)
    start = Start(1, "render", StepMeta("r1", ""), str(input), "", 5, 30, link, "objects")
    attempt = Attempt(start, None, Printed(), Context())
    assert asyncio.run(run_in_this_task(attempt, operator)).outcome.startswith("dida-blob:bytes:")
    assert len(threads) >= 2 and threading.current_thread() not in threads


def test_an_async_client_hashes_off_its_loop(location, threads):
    class Direct(Driver):
        post = pause = None

        async def ask(self, step):
            return Ok((), {"location": location})

    talk = Conversation(["localhost:1"], "test", lambda: 0.0)
    talk.nodes.schedulers = list(talk.nodes.urls)
    assert asyncio.run(Direct().result(talk.stored("x" * 2**21))).startswith("dida-blob:text:")
    assert threads and threading.current_thread() not in threads


def test_a_client_gives_up_on_a_directory_that_hangs(dida_client, location, tmp_path, monkeypatch):
    dida_client.system.catalog.blobs = location
    blob = dida_client.blobs.put(b"content")
    monkeypatch.setattr(timed, "TIMEOUT", 0.01)
    (marker := tmp_path / "dida-blobs").rename(tmp_path / "saved")
    os.mkfifo(marker)  # opening it blocks, as on a hung mount
    before = set(threading.enumerate())
    for call in [blob.open, lambda: dida_client.blobs.put(b"more")] * timed.MAX_STUCK_THREADS:
        with pytest.raises(dida.DidaError, match="does not answer: check its mount"):
            call()
    stuck = set(threading.enumerate()) - before
    assert len(stuck) == timed.MAX_STUCK_THREADS

    def released():
        os.close(os.open(marker, os.O_RDWR))
        return not any(each.is_alive() for each in stuck)

    until("the calls return", released)
    (tmp_path / "saved").replace(marker)
    monkeypatch.undo()
    assert blob.open().read() == b"content"


class HangingFile(io.BytesIO):
    """Notes the thread that closes it. On a network mount, that call can hang like any other."""

    def __init__(self, closers):
        super().__init__(b"content")
        self.closers = closers

    def close(self):
        self.closers.put(threading.get_ident())
        super().close()


def test_a_client_does_not_wait_for_a_file_to_close():
    closers = queue.SimpleQueue()
    files = timed.TimedFiles(SimpleNamespace(where="mount", open=lambda name: HangingFile(closers)))
    with files.open("name") as stream:
        assert stream.read(7) == b"content"
    assert closers.get(timeout=60) != threading.get_ident()


def test_a_client_does_not_clean_up_an_upload_in_a_directory_that_hangs(monkeypatch):
    closers = queue.SimpleQueue()
    mounted = threading.Event()

    @contextmanager
    def draft():
        with HangingFile(closers):
            yield SimpleNamespace(write=lambda data: mounted.wait(60))

    def upload():
        with files.draft() as made:
            monkeypatch.setattr(timed, "TIMEOUT", 0.01)
            made.write(b"content")

    monkeypatch.setattr(timed, "MAX_STUCK_THREADS", 1)
    files = timed.TimedFiles(SimpleNamespace(where="mount", draft=draft))
    with pytest.raises(dida.DidaError, match="does not answer"):
        upload()
    gc.collect()
    mounted.set()
    assert closers.get(timeout=60) != threading.get_ident()


@pytest.mark.parametrize(("seconds", "fatal"), [(20, ""), (MAX_CONVERSION_SECONDS + 6, "pass a dida.Blob")])
def test_decoding_does_not_count_as_a_flows_own_time(seconds, fatal):
    decoding, decoded = threading.Event(), threading.Event()

    @dataclass
    class Slow:
        def __post_init__(self):
            decoding.set()
            decoded.wait(60)

    async def reads(flow, value) -> None:
        pass

    reads.__annotations__["value"] = Slow
    turns = Turns(reactor := Reactor(), None)
    replay = dida.flow(reads).__dida__.replay("r1", "{}")
    turn = Turn("r1", "reads", "1.0", 0, (Event("start", 0.0, semantics=SEMANTICS),))
    results = []
    Deferred.fromCoroutine(turns._bounded(replay, lambda: replay.take(turn), 40.0)).addBoth(results.append)
    assert decoding.wait(60)
    reactor.pump([0.25] * round(4 * seconds))
    decoded.set()
    reactor.until(lambda: results)
    turns.stop()
    assert fatal in results[0].fatal if fatal else [each.kind for each in results[0].commands] == ["return"]
