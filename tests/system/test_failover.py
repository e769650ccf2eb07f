"""Durable runs, queue limits, schedules and flows across scheduler failures, as a mock API sees them.

`make failover` runs this at full size; DURABLE_RUNS sets the number of runs.
"""

import itertools
import os
import shutil
import signal
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from socketserver import StreamRequestHandler, ThreadingTCPServer

import pytest

import dida
from dida.protocols.wire.runs import ListRuns
from tools.harness.clusters import StorageCluster
from tools.harness.netcat import object_of
from tools.harness.nodes import NodeProcess, free_port, until
from tools.scenarios import payments

pytestmark = pytest.mark.system
RUNS = int(os.environ.get("DURABLE_RUNS", "150"))
STEPS, COUNTERS, RATE = 2, 50, 20
OPERATORS = f"""
import socket
import dida

@dida.operator
def call(ctx: dida.Context, text: str) -> str:
    port, queue, number = text.split()
    with socket.create_connection(("127.0.0.1", int(port))) as api:
        api.sendall(f"{{queue}} {{number}} {{ctx.position}}\\n".encode())
        api.recv(1)
    count(ctx, f"{{queue}}/{{int(number) % {COUNTERS}}}")
    return text

@dida.operator
def count(ctx: dida.Context, key: str) -> None:
    ctx.state.update(key, int, lambda n: n + 1, default=0)
"""


class Api(ThreadingTCPServer):
    """Records each call by queue as (number, step, start, end)."""

    request_queue_size = 500

    class Handler(StreamRequestHandler):
        def handle(self):
            if words := self.rfile.readline().decode().split():
                start = time.monotonic()
                if words[0] == "narrow" and next(self.server.arrivals) < 2:
                    self.server.first_two.wait(60)  # they overlap, however slow the machine is
                time.sleep(0.05)
                self.server.calls[words[0]].append((int(words[1]), int(words[2]), start, time.monotonic()))

    def __init__(self):
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.calls = defaultdict(list)
        self.arrivals = itertools.count()
        self.first_two = threading.Barrier(2)
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()


class System:
    """Three storage nodes with disks, three workers and two schedulers."""

    def __init__(self, folder):
        self.folder, self.nodes = folder, {}
        (folder / "operators").mkdir()
        (folder / "operators/mine.py").write_text(OPERATORS)
        (folder / "operators/payments.py").write_text(payments.OPERATORS)
        self.ports = {id: free_port() for id in ("sc1", "sc2", "w1", "w2", "w3")}
        self.storage = StorageCluster(folder, 3, "--membership", "majority", disks=True)
        self.api = Api()

    def start(self, *ids):
        for id in ids:
            words = ["dida-worker", *(f"--scheduler=127.0.0.1:{self.ports[each]}" for each in ("sc1", "sc2"))]
            if id.startswith("sc"):
                words = ["dida-scheduler", "--failover", "--data", id, *self.storage.members]
            words += ["--id", id, "--url", f"127.0.0.1:{self.ports[id]}"]
            self.nodes[id] = NodeProcess(*words, folder=self.folder, port=self.ports[id])
        for id in ids:
            self.nodes[id].wait_ready()

    def leader(self, but=None):
        ids = {"sc1", "sc2"} - {but}
        return until("a scheduler leads", lambda: [id for id in ids if self.nodes[id].status().get("leading")])[0]

    def kill_leader(self):
        self.nodes[old := self.leader()].kill()
        shutil.rmtree(self.folder / old)
        self.leader(but=old)
        self.start(old)

    def pause_leader(self):
        self.nodes[old := self.leader()].pause()
        self.leader(but=old)
        self.nodes[old].resume()

    def kill_workers(self):
        for id in ("w1", "w2"):
            self.nodes[id].kill()
        self.start("w1", "w2")

    def kill_storage_node_and_leader(self):
        old = self.leader()
        self.storage.nodes[1].kill()
        self.nodes[old].kill()
        self.leader(but=old)
        self.storage.start(1)
        self.start(old)

    def kill_everything(self):
        for node in self.nodes.values():
            node.signal(signal.SIGKILL)
        self.storage.kill_all()
        for node in self.nodes.values():
            node.wait_end()
        self.storage.start_all()
        self.start(*self.ports)

    def submit(self, queue, number, steps=1, **options):
        input = f"{self.api.server_address[1]} {queue} {number}"
        return self.client.options(queue=queue, **options).run(input, ["call"] * steps)


@pytest.fixture
def system(tmp_path):
    made = System(tmp_path)
    try:
        made.start(*made.ports)
        with dida.connect(f"127.0.0.1:{made.ports['sc1']}", deadline=60) as made.client:
            until("all workers have registered", lambda: len(made.client.workers()) == 3)
            yield made
    finally:
        for node in made.nodes.values():
            node.kill()
        made.storage.kill_all()
        made.api.shutdown()
        made.api.server_close()


@pytest.mark.long
def test_every_acknowledged_run_ends_and_no_finished_step_repeats(system):
    d, calls, runs, finished = system.client, system.api.calls["default"], [], {}
    with ThreadPoolExecutor(16) as pool:
        for part, fault in enumerate((system.kill_leader, system.pause_leader, system.kill_everything)):
            numbers = range(part, RUNS, 3)
            runs += [pool.submit(system.submit, "default", number, STEPS) for number in numbers]
            until("this part is under way", lambda: len(calls) > STEPS * len(runs) - 1.8 * len(numbers), 120)  # noqa: B023
            for run in d.runs(ListRuns(phase="done", limit=10_000)).runs:
                finished.setdefault(int(run.input.split()[2]), time.monotonic())
            fault()
    assert Counter(run.result().outcome(120).reason for run in runs) == {"": RUNS}
    expected = Counter(number % COUNTERS for number in range(RUNS) for _ in range(STEPS))
    assert {key: d.state.get(f"default/{key}", int) for key in expected} == expected
    reached = {}
    for number, step, start, _ in sorted(calls, key=lambda call: call[2]):
        assert step >= reached.get(number, 0), "a step starts only after the one before it was recorded"
        assert start < finished.get(number, float("inf"))
        reached[number] = step
    assert finished and reached == dict.fromkeys(range(RUNS), STEPS - 1)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_transfers_apply_once_and_no_recorded_call_repeats(system):
    urls = [f"127.0.0.1:{system.ports[id]}" for id in ("sc1", "sc2")]
    faults = "kill_leader kill_workers pause_leader kill_storage_node_and_leader kill_everything"
    with payments.paying(lambda: dida.connect(*urls)) as (progress, runs_ahead):
        for fault in faults.split() * max(1, RUNS // 2500):
            until("steps run ahead", runs_ahead)
            getattr(system, fault)()
            progress(fault)


def most_at_once(spans):
    return max(sum(start <= moment < end for start, end in spans) for moment, _ in spans)


@pytest.mark.parametrize(
    "faults", ["kill_leader", pytest.param("pause_leader kill_leader pause_leader", marks=pytest.mark.long)]
)
@pytest.mark.essential
def test_limits_and_schedules_hold_across_failovers(system, faults):
    d, calls, size = system.client, system.api.calls, max(40, RUNS // 50) * len(faults.split())
    limits = {"narrow": {"concurrency": 2}, "slow": {"rate": RATE}, "keyed": {"per_key": 1}}
    for queue, limit in limits.items():
        d.set_queue(queue, **limit)
        d.pause_queue(queue)
    runs = [system.submit(queue, number, queue_key=f"k{number % 2}") for number in range(size) for queue in limits]
    before = time.monotonic()
    d.set_schedule("tick", "ticks", ["count"], every=1, catch_up="all", overlap="allow")
    after = time.monotonic()
    for queue in limits:
        d.resume_queue(queue)
    for fault in faults.split():
        enough = len(calls["narrow"]) + 5
        until("runs are under way", lambda: len(calls["narrow"]) >= min(size, enough))  # noqa: B023
        getattr(system, fault)()
    for run in runs:
        run.result()

    assert all(sorted(call[0] for call in calls[queue]) == list(range(size)) for queue in limits)
    assert most_at_once([call[2:] for call in calls["narrow"]]) == 2
    for key in (0, 1):
        own = [call for call in calls["keyed"] if call[0] % 2 == key]
        assert own == sorted(own) and most_at_once([call[2:] for call in own]) == 1
    # Delays on the way to the API can bunch calls together, but they cannot make a call early.
    for earlier, start in enumerate(sorted(call[2] for call in calls["slow"])):
        assert start - after >= (earlier - 1) / RATE
    # The times at which the leaders started the runs have no such delays, so they show a burst after a failover.
    with system.nodes[system.leader()].connect() as netcat:
        slow = [run for run, queue in zip(runs, itertools.cycle(limits)) if queue == "slow"]
        starts = [object_of(netcat.ask(f'result {run.id} {{"detail": true}}'))["began"] for run in slow]
    assert most_at_once([(start, start + 1) for start in starts]) <= RATE + 1

    def has_every_tick():
        time.sleep((after + 0.4 - time.monotonic()) % 1)  # between two ticks, so that the next hides no lost one
        due = int(time.monotonic() - after)
        return len(d.runs(ListRuns(application="tick")).runs) >= due

    until("the schedule has caught up", has_every_tick)
    d.pause_schedule("tick")
    most = int(time.monotonic() - before)
    ticks = [d.find(run.run).result() for run in d.runs(ListRuns(application="tick")).runs]
    assert len(ticks) == d.state.get("ticks", int) <= most
