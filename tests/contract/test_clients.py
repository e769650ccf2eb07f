"""One suite for the three clients of a whole system: blocking, on asyncio, and on Twisted."""

from __future__ import annotations

import asyncio
import inspect
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count, islice
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred
from twisted.internet.threads import blockingCallFromThread, deferToThread

import dida
from dida.base.placement import Groups
from dida.base.versions import Version
from dida.client import connect_system
from dida.client.outcomes import RunFailed
from dida.client.sync import Client
from dida.errors import DidaError
from dida.interfaces import Change
from tests.support.fakes import the_reactor
from tests.support.whole import Whole
from tools.harness.nodes import ROOT, free_port, until


@pytest.fixture(scope="module", params=[(), ("--replication-factor=1",)], ids=["one group", "two groups"])
def whole(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Whole]:
    made = Whole(tmp_path_factory.mktemp("whole"), storage=request.param)
    yield made
    made.end()


@pytest.fixture(scope="module")
def gateway(whole):
    node, port = whole.start_gateway()
    yield f"http://localhost:{port}"
    node.end()


class Waited:
    """An object whose methods return what can be awaited, as one whose methods block."""

    def __init__(self, target: Any, wait: Callable[[Callable[[], Any]], Any]) -> None:
        self._target = target
        self._wait = wait

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if inspect.isasyncgenfunction(found):
            return partial(self._iterate, found)
        return partial(self._call, found) if callable(found) else self._wrapped(found)

    def _call(self, method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        return self._wrapped(self._wait(partial(method, *arguments, **named)))

    def _iterate(self, method: Callable[..., Any], *arguments: Any, **named: Any) -> Iterator[Any]:
        made = method(*arguments, **named)
        try:
            while True:
                yield self._wait(made.__anext__)
        except StopAsyncIteration:
            return
        finally:
            self._wait(made.aclose)

    def _wrapped(self, result: Any) -> Any:
        if inspect.isasyncgen(result):
            return self._iterate(lambda: result)
        return Waited(result, self._wait) if type(result).__module__ == "dida.client.awaited" else result


async def _awaited(call: Callable[[], Any]) -> Any:
    result = call()
    return await result if inspect.isawaitable(result) else result


def on_sockets(url: str, work: Callable[[Any], None]) -> None:
    with dida.connect(url) as client:
        work(client)


def on_asyncio(url: str, work: Callable[[Any], None]) -> None:
    loop = asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever)
    thread.start()

    def wait(call: Callable[[], Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(_awaited(call), loop).result(50)

    try:
        client = Waited(wait(partial(dida.aio.connect, url)), wait)
        work(client)
        client.close()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def on_twisted(url: str, work: Callable[[Any], None]) -> None:
    reactor = the_reactor()

    def wait(call: Callable[[], Any]) -> Any:
        return blockingCallFromThread(reactor, lambda: Deferred.fromCoroutine(_awaited(call)))

    client = Waited(wait(partial(connect_system, reactor, url)), wait)
    work(client)
    client.close()


# --- the promises ----------------------------------------------------------------------------------------


def runs_end_with_an_outcome(d: Any, other: Client) -> None:
    """A run gives its output, or raises with the place and the reason of its failure."""
    d.storage.write("a1", "41")
    run = d.run("a1", ["IncrementOperator"])
    outcome = run.result(timeout=20)
    assert (outcome.output, outcome.id) == ("42", run.id)
    assert [step["operator"] for step in outcome.steps] == ["IncrementOperator"]
    assert d.find(run.id).result().output == "42"
    with pytest.raises(RunFailed, match="ValueError: x") as caught:
        d.run("x", ["Fails"]).result(timeout=20)
    assert (caught.value.operator, caught.value.position, caught.value.worker) == ("Fails", 0, "w1")
    assert not run.cancel()


def a_client_sees_what_it_did(d: Any, other: Client) -> None:
    """Its runs see its writes, and it sees theirs, at whichever node it reads."""
    for number in range(10):
        d.storage.write("b1", str(number))
        d.run("b1", ["Writes"]).result(timeout=20)
        assert d.storage.read("b1").value == f"{number}!"


def a_key_starts_one_run(d: Any, other: Client) -> None:
    """The same key gives the same run; with another input it is refused."""
    d.storage.write("c1", "v")
    name = f"key-{d.storage.read('c1').version}-{id(d)}"
    first, second = (d.run("c1", ["Writes"], key=name) for _ in range(2))
    assert first.id == second.id
    assert first.result().output == second.result().output == "c1"
    assert d.storage.read("c1").value == "v!"
    with pytest.raises(DidaError, match="id-in-use"):
        d.run("other", ["Writes"], key=name)


def waits_have_a_deadline(d: Any, other: Client) -> None:
    """Who waits for a run that goes on hears so in time."""
    run = d.run("3", ["Sleeps"])
    with pytest.raises(DidaError, match="timed-out"):
        run.result(timeout=0.2)
    assert run.cancel()
    with pytest.raises(RunFailed, match="cancelled"):
        run.result(timeout=5)


def many_runs_at_once(d: Any, other: Client) -> None:
    """`map` gives the outcomes in the order of the inputs, failed ones, too."""
    inputs = ["0.1", "0", "x", "0.05", *["0"] * 60]
    outcomes = list(d.map(inputs, ["Sleeps"], at_once=20))
    assert [outcome.output for outcome in outcomes] == [*inputs[:2], "", *inputs[3:]]
    assert "ValueError" in outcomes[2].reason
    assert d.runs()["runs"][0]["state"] in ("done", "failed")


def map_reports_every_run_that_it_started(d, other):
    """An input that is too long fails alone; if reading the inputs raises, the outcomes so far come first."""

    def inputs():
        yield from ("0", "x" * 2**21, "0.0")
        raise OSError("unreadable")

    outcomes = d.map(inputs(), ["Sleeps"])
    first, long, last = islice(outcomes, 3)
    assert (first.output, long.state, last.output) == ("0", "failed", "0.0")
    with pytest.raises(OSError, match="unreadable"):
        next(outcomes)


def a_run_may_have_its_own_deadline(d, other):
    assert "the run's" in d.run("3", ["Sleeps"], deadline=0.1).outcome(timeout=None).reason
    with pytest.raises(DidaError, match="deadline must be"):
        d.run("0", ["Sleeps"], deadline=0)


def records(d: Any, other: Client) -> None:
    """All that a record can go through, and what is refused."""
    s = d.storage
    for key in [*s.records(prefix="r-").records]:
        s.delete(key)
    first = s.create("r-1", "a")
    assert s.create("r-1", "b") is None
    second = s.replace("r-1", first, "b")
    assert s.replace("r-1", first, "c") is None
    third = s.update_if_value_is("r-1", "b", "c")
    assert s.update_if_value_is("r-1", "b", "d") is None
    assert s.versions("r-1") == [(third, "c"), (second, "b"), (first, "a")]
    assert s.read("r-1", second).value == "b"
    s.write("r-2", "x")
    assert list(s.records(prefix="r-").records) == ["r-1", "r-2"]
    assert s.records(prefix="r-", limit=1).next == "r-2"
    assert s.delete("r-1", second) is None
    assert s.delete("r-1") is not None
    for key, code in (("r-1", "no-such-record"), ("r-3", "no-such-record")):
        with pytest.raises(DidaError, match=code):
            s.read(key)
    with pytest.raises(DidaError, match="no-such-version"):
        s.read("r-2", Version(99, 1))
    with pytest.raises(DidaError, match="keys and values are strings, not int"):
        s.write("r-2", 13)


def changes_are_watched(d: Any, other: Client) -> None:
    """From the call on, without a gap; those of others, too."""
    changes = d.storage.watch("w-*")
    versions = [other.storage.write(f"w-{number % 2}", str(number)) for number in range(4)]
    found = list(islice(changes, 4))
    assert sorted(found, key=lambda change: change.value or "") == [
        Change(f"w-{number % 2}", str(number), version) for number, version in enumerate(versions)
    ]


def transactions(d, other):
    """A conflict runs the body again, and a refused commit names every stale key."""
    t1, t2, t3 = islice(filter(Groups((1, 2), 1).of_key, (f"t{n}" for n in count())), 3)
    first = d.storage.commit({}, {t1: "0", t2: None}).versions[t1]

    def increment(n):
        if n == 0:
            other.state.set(t1, 10)
        return n + 1

    assert d.storage.transact(lambda tx: tx.update(t1, int, increment)) == 11
    refused = d.storage.commit({t1: first, t2: first, t3: None}, {t3: "x"})
    assert not refused
    assert refused.stale == {t1: d.storage.read(t1).version, t2: None}


PROMISES = (
    transactions,
    runs_end_with_an_outcome,
    a_client_sees_what_it_did,
    a_key_starts_one_run,
    waits_have_a_deadline,
    many_runs_at_once,
    map_reports_every_run_that_it_started,
    a_run_may_have_its_own_deadline,
    records,
    changes_are_watched,
)


@pytest.mark.parametrize("way", ["direct", "gateway"])
@pytest.mark.parametrize("client", [on_sockets, on_asyncio, on_twisted], ids=lambda client: client.__name__)
@pytest.mark.parametrize("promise", PROMISES, ids=lambda promise: promise.__name__)
@pytest_twisted.ensureDeferred
async def test_promise(client, promise, way, whole, gateway) -> None:
    """Each client keeps the promise, whichever node it was told of."""
    port = whole.port if promise is not records else whole.storage.ports[2]
    url = f"localhost:{port}"

    def work() -> None:
        with dida.connect(url) as other:
            client(url if way == "direct" else gateway, lambda d: promise(d, other))

    await deferToThread(work)


def test_nobody_there() -> None:
    """One line says what to do; nothing hangs."""
    port = free_port()
    with pytest.raises(DidaError, match=rf"cannot reach a DIDA node at localhost:{port} .*is it running\?"):
        dida.connect(f"localhost:{port}")
    with pytest.raises(DidaError, match="invalid URL"):
        dida.connect("localhost")


def test_the_clients_without_twisted_do_not_load_it() -> None:
    """It would take longer than what they are for."""
    code = "import dida, sys; dida.connect, dida.aio; print(*(m for m in sys.modules if m.startswith('twisted')))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT, check=True)
    assert done.stdout.strip() in ("", "twisted")


@pytest.mark.release
def test_a_scheduler_that_is_restarted(tmp_path: Path) -> None:
    """1,000 runs go on at once: each has its outcome, and none was executed twice."""
    whole = Whole(tmp_path)
    try:

        async def work() -> list[Any]:
            async with await dida.aio.connect(f"localhost:{whole.port}", deadline=30.0) as d:
                for number in range(1000):
                    await d.storage.write(f"n{number}", "")
                running = [asyncio.ensure_future(d.run(f"n{number}", ["Writes"])) for number in range(1000)]
                some = partial(until, "some have ended", lambda: whole.scheduler.status()["done"] > 0)
                await asyncio.to_thread(some)
                assert whole.scheduler.status()["done"] < 1000, "others go on"
                await asyncio.to_thread(whole.scheduler.kill)
                await asyncio.to_thread(whole.start_scheduler)
                runs = [await run for run in running]
                outcomes = [await run.result(timeout=60) for run in runs]
                values = [(await d.storage.read(f"n{number}")).value for number in range(1000)]
                return [*(outcome.output for outcome in outcomes), *values]

        found = asyncio.run(work())
        assert found == [*(f"n{number}" for number in range(1000)), *["!"] * 1000]
    finally:
        whole.end()


VERSIONS_IN_A_CHAIN = """
from dida.client import connect

class ReadsTwice(Writes):
    def process_record(self, meta, input, previous_output):
        key, url = input.split()
        before = self.storage.read(key).value
        with connect(url) as other:
            other.update_if_value_is(key, before, before + "+")
        return f"{previous_output} {before} {self.storage.read(key).value}".strip()
"""


def test_only_a_plain_chain_keeps_the_version_that_an_earlier_step_has_read(tmp_path: Path) -> None:
    """Another client changes the record in the middle of each step."""
    whole = Whole(tmp_path, code=VERSIONS_IN_A_CHAIN)
    try:
        with dida.connect(f"localhost:{whole.port}") as d:
            for key, is_durable, expected in [("plain", False, "v v v v"), ("durable", True, "v v v+ v+")]:
                d.storage.create(key, "v")
                run = d.options(durable=is_durable).run(f"{key} localhost:{whole.storage.ports[1]}", ["ReadsTwice"] * 2)
                assert run.result(timeout=30).output == expected
    finally:
        whole.end()
