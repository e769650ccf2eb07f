"""The gateway's pages in Chromium: how soon they show something, and what it costs to leave them open."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import mean, median, quantiles
from threading import Thread

from benchmarks.common.bench import Bench
from benchmarks.common.nodes import Chains, chains
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.operations.entry import gateway
from tools.harness.chromium import FLAGS, chromium
from tools.harness.memory import resident
from tools.harness.netcat import ask, object_of
from tools.harness.nodes import until

KEPT = 10_000
"""Runs that the scheduler keeps, and the list of runs shows."""
WINDOW = 60.0
"""Seconds that the live page shows."""
RATE = 200
"""Runs a second while memory is measured."""
CHAIN = ("AsyncOperator",) * 2


def pages(bench: Bench) -> Iterator[Row]:
    """First paint with all runs there, and the time until the live page has the end of a run, or of a worker."""
    if shutil.which("chromium") is None:
        bench.note("pages are left out: there is no chromium")
        return
    with chains(1, f"--keep-runs={KEPT}") as system, gateway(system.port) as node, chromium() as browser:
        system.at_once(KEPT, CHAIN)
        painted, seen = [], []
        for _ in range(bench.turns):
            page = browser.new_page(base_url=f"http://localhost:{node.port}")
            page.goto("/runs")
            page.get_by_text(f"{KEPT:,} runs").wait_for()
            painted.append(page.evaluate("performance.getEntriesByName('first-contentful-paint')[0].startTime / 1000"))
            page.close()
        page = browser.new_page(base_url=f"http://localhost:{node.port}")
        page.goto("/")
        page.get_by_text("live", exact=True).wait_for()
        for _ in range(10 * bench.turns):
            run = object_of(ask(system.port, 'run nobody ReadWriteOperator {"wait": 10}'))["run"]
            begun = time.perf_counter()
            page.get_by_text(run).first.wait_for()
            seen.append(time.perf_counter() - begun)
        page.get_by_role("row", name="w2").get_by_text("ready").wait_for()
        os.kill(system.pid("w2"), signal.SIGKILL)
        begun = time.perf_counter()
        page.get_by_role("row", name="w2").get_by_text(re.compile("silent|dead")).wait_for()
        died = Figure(time.perf_counter() - begun, "s")
    paint = Figure(max(painted), "s", tuple(painted))
    yield Row(group="pages", what=f"list of {KEPT:,} runs: first paint", dida=paint)
    late = Figure(quantiles(seen, n=20)[-1], "s", tuple(seen))
    yield Row(group="pages", what="end of a run to the screen, p95", dida=late)
    yield Row(group="pages", what="death of a worker to the screen", dida=died)


def streams(bench: Bench) -> Iterator[Row]:
    """Chains while twenty clients follow all that happens, in turns with none; the gateway's memory after them.

    To see the memory after 100,000 runs, use `--seconds 2 --turns 25`.
    """
    runs = int(2000 * bench.seconds)
    with chains(1, f"--keep-runs={KEPT}") as system, gateway(system.port) as node:

        def rate(followers: int) -> float:
            assert node.port is not None
            with _following(node.port, followers):
                return system.at_once(runs, ("AsyncOperator",) * 3)

        rate(0)
        followed, alone = (
            Figure(median(side), "/s", tuple(side)) for side in bench.in_turns(partial(rate, 20), partial(rate, 0))
        )
        memory = Figure(resident(node.pid) / 2**20, "MiB")
    beside = Beside("without", alone)
    yield Row(group="streams", what="chains of 3 while 20 clients follow", dida=followed, beside=(beside,))
    yield Row(group="streams", what=f"memory of the gateway after {runs * bench.turns:,} runs", dida=memory)


@contextmanager
def _following(port: int, count: int) -> Iterator[None]:
    """So many clients that read all events."""

    def read(stream: socket.socket) -> None:
        with stream, suppress(ConnectionError):
            while stream.recv(2**20):
                pass

    with ExitStack() as ends:
        for _ in range(count):
            stream = socket.create_connection(("localhost", port), 30)
            stream.sendall(b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
            stream.recv(1)
            Thread(target=read, args=(stream,)).start()
            ends.callback(stream.shutdown, socket.SHUT_RDWR)
        yield


def watched(bench: Bench) -> Iterator[Row]:
    """Memory of gateway, scheduler and two pages under a steady load with ten streams: its second half to its first.

    To watch for ten minutes, use `--seconds 600`. Before them the scheduler has forgotten as many runs as it remembers
    the ids of, and the live page has a whole window of them.
    """
    if shutil.which("chromium") is None:
        bench.note("watched is left out: there is no chromium")
        return
    with chains(1, f"--keep-runs={KEPT}") as system, gateway(system.port) as node, ExitStack() as windows:
        system.at_once(11 * KEPT, CHAIN, window=KEPT // 2)
        assert node.port is not None
        shown = [windows.enter_context(_window(f"http://localhost:{node.port}{path}")) for path in ("/", "/runs")]
        until("both browsers have started rendering", lambda: all(map(_renderers, shown)))
        for _ in _paced(system, node.port, min(WINDOW, bench.seconds)):
            pass
        watched = {
            "gateway": [node.pid],
            "scheduler": [object_of(ask(system.port, "status"))["pid"]],
            "pages": [pid for browser in shown for pid in _renderers(browser)],
        }
        found: dict[str, list[int]] = {name: [] for name in watched}
        runs = 0
        for _ in _paced(system, node.port, bench.seconds):
            runs += RATE // 10
            for name, pids in watched.items():
                found[name].append(sum(map(resident, pids)))
    for name, sizes in found.items():
        half = len(sizes) // 2
        first, second = (
            Figure(mean(part) / 2**20, "MiB", tuple(size / 2**20 for size in part[:: max(1, half // 10)]))
            for part in (sizes[:half], sizes[half:])
        )
        yield Row(
            group="watched",
            what=f"memory of the {name}, second half",
            dida=second,
            beside=(Beside("first half", first),),
            more=f"{runs / bench.seconds:.0f} runs/s for {bench.seconds:.0f} s; at most {max(sizes) / 2**20:.0f} MiB",
        )


@contextmanager
def _window(url: str) -> Iterator[int]:
    """A browser of one page, and its process. Nobody drives it: who does keeps all that the page receives."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        words = (
            "--headless=new",
            *FLAGS,
            "--disable-background-networking",
            "--disable-component-update",
            f"--user-data-dir={folder}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        )
        browser = subprocess.Popen(["chromium", *words, url], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            yield browser.pid
        finally:
            browser.terminate()
            browser.wait(10)


def _renderers(pid: int) -> list[int]:
    """Return the processes below `pid` that show pages."""
    try:
        below = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        found = [pid] if "--type=renderer" in Path(f"/proc/{pid}/cmdline").read_text() else []
    except OSError:  # it has just ended
        return []
    return found + [one for child in below for one in _renderers(int(child))]


def _paced(system: Chains, port: int, seconds: float) -> Iterator[None]:
    """Start RATE runs a second, ten times a second some, while ten clients follow all that happens."""
    end, rounds = time.monotonic() + seconds, 0
    with _following(port, 10):
        while (now := time.monotonic()) < end or rounds < 2:  # each half needs a sample
            rounds += 1
            system.at_once(RATE // 10, CHAIN)
            yield
            time.sleep(max(0.0, now + 0.1 - time.monotonic()))
