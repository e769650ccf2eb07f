"""Queues and flows with fsync, by default on three storage nodes and two workers, beside DBOS and Temporal."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import repeat

import dida
from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed, one_by_one, pipelined
from benchmarks.common.nodes import OPERATORS, RUN_DEADLINE, Chains, chains, cpu_seconds
from benchmarks.common.report import Beside, Figure, Row, Target
from dida.scheduler.ledger.leading.succession import TAKEOVER
from tools.harness.memory import resident
from tools.harness.netcat import ask, object_of
from tools.harness.nodes import NodeProcess, until

JOB = f'run {"x" * 100} empty {{"durable": true}}'
APP = ("--modules", "flows", "--path", str(OPERATORS))
AT_ONCE = 50
at_least, at_most = partial(Target, least=True, ratio=True), partial(Target, least=False, ratio=True)


def _flow(name: str, calls: int) -> str:
    return f'run {calls} {name} {{"wait": {RUN_DEADLINE}}}'


@contextmanager
def durable_system(code: Sequence[str] = APP, workers: int = 2, replicas: int = 3) -> Iterator[Chains]:
    """A system whose scheduler leads the ledger and has run some flows. `code` are the workers' options for theirs."""
    with chains(
        replicas, storage_options=("--membership", "majority"), disks=True, code=code, workers=workers
    ) as system:
        one_by_one(system.port, _flow("in_a_row", 3), 20, "ok done")
        yield system


def _submit(system: Chains, line: str, count: int) -> None:
    pipelined(system.port, repeat(f"#r {line}", count), 500, b"#r ok")


def drain(system: Chains, to: int = 0) -> None:
    """Wait until at most so many runs are queued or running."""

    def drained() -> bool:
        time.sleep(0.02)
        return queue_depth(system) <= to

    until("the queue is drained", drained, 300)
    if failed := object_of(ask(system.port, "status"))["failed"]:
        raise LoadFailed(f"{failed} runs have failed")


def queue_depth(system: Chains) -> int:
    """Return the number of queued and running runs."""
    (queue,) = object_of(ask(system.port, "queues"))["queues"]
    return int(queue["queued"] + queue["running"])


def cpu_of(system: Chains) -> float:
    """Return the CPU seconds that all nodes have taken."""
    return sum(cpu_seconds(node.pid) for node in system.nodes.values())


def _memory_row(group: str, what: str, system: Chains, fill: Callable[[], None], count: int) -> Row:
    before = {id: resident(node.pid) for id, node in system.nodes.items()}
    fill()
    each = {id: (resident(node.pid) - before[id]) / count / 1024 for id, node in system.nodes.items()}
    more = ", ".join(f"{id} {size:.2f}" for id, size in each.items())
    return Row(group=group, what=what, dida=Figure(max(each.values()), "KiB"), more=more)


Other = tuple[str, Callable[[], float]] | tuple[str, Callable[[], float], Target | None]
"""A baseline's name, its measurement, and optionally a target for the ratio to it."""


def in_turns_row(
    bench: Bench, group: str, what: str, unit: str, ours: Callable[[], float], others: Sequence[Other]
) -> Row:
    """Measure DIDA and the others in turns."""
    first, *rest = (Figure.median(side, unit) for side in bench.in_turns(ours, *(other[1] for other in others)))
    beside = tuple(Beside(other[0], figure, *other[2:]) for other, figure in zip(others, rest, strict=True))
    return Row(group=group, what=what, dida=first, beside=beside)


def job_rate(system: Chains, count: int, job: str = JOB) -> float:
    """Return the jobs per second, from the first submission to the last outcome."""
    begun = time.perf_counter()
    _submit(system, job, count)
    drain(system)
    return count / (time.perf_counter() - begun)


def _client_job_rate(system: Chains, count: int, senders: int) -> float:
    """Do the same through the Python client, in threads that each wait until their job is stored, as DBOS's do."""
    with dida.connect(f"localhost:{system.port}") as client, ThreadPoolExecutor(senders) as pool:
        durable = client.options(durable=True)
        begun = time.perf_counter()
        list(pool.map(lambda _: durable.submit("empty", "x" * 100), range(count)))
        drain(system)
        return count / (time.perf_counter() - begun)


def _dbos(bench: Bench, stack: ExitStack, measurement: str, count: int, target: Target | None = None) -> list[Other]:
    """Start DBOS and return its side of a row, or nothing if it is not installed."""
    dbos = bench.peer(stack, "DBOS", peers.workflows("dbos", bench.peers_python))
    return [("DBOS", partial(dbos, measurement, bench.scaled(count)), target)] if dbos else []


def _submit_p50(bench: Bench, system: Chains) -> float:
    p50 = one_by_one(system.port, JOB, bench.scaled(200), "ok").p50
    drain(system)
    return p50


def queues(bench: Bench) -> Iterator[Row]:
    """Jobs per second, and the time until one is stored while the earlier ones run."""
    for senders, what in ((1, "one sender"), (AT_ONCE, f"{AT_ONCE} senders")):
        with durable_system() as system, ExitStack() as stack:
            others = _dbos(bench, stack, f"queue-{senders}", 500)
            rate = partial(_client_job_rate, system, bench.scaled(500), senders)
            yield in_turns_row(bench, "queues", f"queued jobs finished, {what}", "/s", rate, others)
    with durable_system() as system:
        rate = partial(job_rate, system, bench.scaled(2000))
        yield in_turns_row(bench, "queues", "queued jobs finished, pipelined", "/s", rate, [])
    with durable_system() as system, ExitStack() as stack:
        others = _dbos(bench, stack, "enqueue-p50", 200)
        yield in_turns_row(
            bench, "queues", "one durable submit, p50", "ms", partial(_submit_p50, bench, system), others
        )


def cpu_per_job(bench: Bench, system: Chains, job: str = JOB) -> float:
    """Return the milliseconds of CPU to queue and finish a job."""
    before, count = cpu_of(system), bench.scaled(2000)
    _submit(system, job, count)
    drain(system)
    return 1000 * (cpu_of(system) - before) / count


def flow_p50(bench: Bench, system: Chains, name: str = "in_a_row") -> float:
    """Return the median milliseconds of a flow of three steps, one at a time."""
    return one_by_one(system.port, _flow(name, 3), bench.scaled(60), "ok done").p50


def _cpu_per_job(system: Chains, depth: int, count: int) -> float:
    """Return the milliseconds of CPU to finish a job from a backlog of `depth`, and to queue another."""
    before = cpu_of(system)
    ask(system.port, "queue resume default")
    drain(system, depth - count)
    ask(system.port, "queue pause default")
    until("no job is running", lambda: not object_of(ask(system.port, "queues"))["queues"][0]["running"])
    finished = depth - queue_depth(system)
    _submit(system, JOB, finished)
    return 1000 * (cpu_of(system) - before) / finished


def _failover(leader: NodeProcess, standby: NodeProcess) -> float:
    until("the standby knows the leader", lambda: "leader" in standby.status())
    assert leader.ask(JOB).startswith("ok")  # the worst case: the leader dies just after a heartbeat
    begun = time.perf_counter()
    leader.kill()
    until("a run is accepted", lambda: standby.ask(JOB).startswith("ok"), RUN_DEADLINE)
    return time.perf_counter() - begun


def backlog(bench: Bench) -> Iterator[Row]:
    """What a long queue costs: memory, CPU per job, and time to fail over."""
    many, few = bench.backlog, bench.backlog // 10
    with durable_system() as long:
        ask(long.port, "queue pause default")
        yield _memory_row("backlog", "memory per queued run", long, partial(_submit, long, JOB, many), many)
        with durable_system() as short:
            ask(short.port, "queue pause default")
            _submit(short, JOB, few)
            ours, theirs = partial(_cpu_per_job, long, many, few // 4), partial(_cpu_per_job, short, few, few // 4)
            what = f"CPU per job, {many:,} queued"
            yield in_turns_row(bench, "backlog", what, "ms", ours, [(f"{few:,} queued", theirs)])
        taken = [_failover(long.nodes[f"sc{n + 1}"], long.start_scheduler(f"sc{n + 2}")) for n in range(bench.turns)]
    timeout = Beside("takeover timeout", Figure(TAKEOVER, "s"))
    yield Row(group="backlog", what=f"failover, {many:,} queued", dida=Figure.median(taken, "s"), beside=(timeout,))


def flow_rate(bench: Bench, system: Chains, name: str = "in_a_row") -> float:
    """Return how many flows of three steps end in a second."""
    return pipelined(system.port, repeat(f"#r {_flow(name, 3)}", bench.scaled(400)), AT_ONCE, b"#r ok done")


def flows(bench: Bench) -> Iterator[Row]:
    """Flows of three steps in a row, which are empty or each update a record. Each row has fresh systems."""
    for what, name, theirs, least, most in (
        ("3 steps", "in_a_row", "", 2, 2),
        ("3 atomic updates", "atomic_in_a_row", "updates-", 4.2, 0.65),
    ):
        with durable_system() as system, ExitStack() as stack:
            others = _dbos(bench, stack, f"{theirs}rate", 100, at_least(least))
            rate = partial(flow_rate, bench, system, name)
            yield in_turns_row(bench, "flows", f"flow of {what}, {AT_ONCE} at once", "/s", rate, others)
        with durable_system() as system, ExitStack() as stack:
            others = _dbos(bench, stack, f"{theirs}p50", 60, at_most(most))
            if not theirs and (
                temporal := bench.peer(stack, "Temporal", peers.workflows("temporal", bench.peers_python))
            ):
                others.append(("Temporal", partial(temporal, "p50", bench.scaled(10))))
            p50 = partial(flow_p50, bench, system, name)
            yield in_turns_row(bench, "flows", f"flow of {what}, one at a time, p50", "ms", p50, others)


def one_node(bench: Bench) -> Iterator[Row]:
    """Submissions and flows with one storage node and one worker, as in a new project."""
    for what, unit, measure, theirs, count, target in (
        ("one durable submit, p50", "ms", _submit_p50, "enqueue-p50", 200, at_most(1.5)),
        ("flow of 3 steps, p50", "ms", flow_p50, "p50", 60, at_most(1.6)),
        (f"flow of 3 steps, {AT_ONCE} at once", "/s", flow_rate, "rate", 100, at_least(2.5)),
    ):
        with durable_system(workers=1, replicas=1) as system, ExitStack() as stack:
            others = _dbos(bench, stack, theirs, count, target)
            yield in_turns_row(bench, "one-node", f"{what}, 1 node", unit, partial(measure, bench, system), others)


def children(bench: Bench) -> Iterator[Row]:
    """CPU per child of a large flow, beside flows a tenth of its size."""

    def cpu(name: str, calls: int, runs: int) -> float:
        before = cpu_of(system)
        pipelined(system.port, repeat(_flow(name, calls), runs), 1, b"ok done")
        return 1000 * (cpu_of(system) - before) / calls / runs

    with durable_system() as system:
        for name, text, share in (("fan_out", "map of {:,}", 10), ("in_a_row", "{:,} in a row", 100)):
            calls = bench.backlog // share
            small = (text.format(calls // 10), partial(cpu, name, calls // 10, 3))
            what = f"CPU per child, {text.format(calls)}"
            yield in_turns_row(bench, "children", what, "ms", partial(cpu, name, calls, 1), [small])


def sleeping(bench: Bench) -> Iterator[Row]:
    """What flows cost while they sleep."""

    def fill() -> None:
        _submit(full, "run 86400 sleeper", bench.backlog)
        drain(full)

    def idle(system: Chains) -> float:
        before = cpu_of(system)
        time.sleep(2 * bench.seconds)
        return 1000 * (cpu_of(system) - before) / (2 * bench.seconds)

    with durable_system() as full:
        yield _memory_row("sleeping", "memory per sleeping flow", full, fill, bench.backlog)
        with durable_system() as empty:
            what, other = f"idle CPU, {bench.backlog:,} sleeping flows", ("none", partial(idle, empty))
            yield in_turns_row(bench, "sleeping", what, "ms/s", partial(idle, full), [other])
