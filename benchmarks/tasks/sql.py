"""What the outbox and receipts cost, with Django, a syncing PostgreSQL, one storage node and one worker."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from attrs import frozen

from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import Chains, cpu_seconds
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_least, at_most, in_turns_row, job_rate, queue_depth
from dida.base.adapters import RELAY_MODULE
from tools.harness.databases import PostgreSQL
from tools.harness.memory import resident
from tools.harness.nodes import environment, until
from tools.harness.systems import DurableSystem

APPLICATION = Path(__file__).with_name("sql_app")
TIMEOUT_SECONDS = 600


@frozen
class Site:
    """The application in `sql_app`, with its database and its nodes."""

    system: DurableSystem
    postgres: PostgreSQL

    @property
    def chains(self) -> Chains:
        """The nodes in the form that other benchmarks put load on."""
        return Chains(self.system.ports["sc1"], self.system.nodes, self.system.start)

    def call(self, name: str, *arguments: object) -> float:
        """Call a function of the application in a process of its own."""
        code = f"import django, json; django.setup(); import sql_load; print(json.dumps(sql_load.{name}{arguments}))"
        done = subprocess.run(
            [sys.executable, "-c", code],
            check=False,
            cwd=self.system.folder,
            env=environment(self.system.more),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        if done.returncode:
            raise LoadFailed(done.stderr.strip().rpartition("\n")[2])
        return json.loads(done.stdout)

    def relay_pid(self) -> int | None:
        """Return the id of the worker's relay process, if it has started."""
        worker = self.system.nodes["w1"].pid
        children = Path(f"/proc/{worker}/task/{worker}/children").read_text().split()
        return next((int(pid) for pid in children if RELAY_MODULE in Path(f"/proc/{pid}/cmdline").read_text()), None)

    def pause(self) -> None:
        """Pause the default queue, so that runs are only stored."""
        reply = self.system.nodes["sc1"].ask("queue pause default")
        if not reply.startswith("ok"):
            raise LoadFailed(reply)


@contextmanager
def _site() -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as folder, PostgreSQL(fsync=True) as postgres:
        shutil.copytree(APPLICATION, folder, dirs_exist_ok=True)
        system = DurableSystem(Path(folder), "s1 sc1 w1", worker="--threads 8")
        system.more = {
            "DJANGO_SETTINGS_MODULE": "sql_settings",
            "DIDA_URL": system.urls("scheduler")["sc1"],
            "PGHOST": "127.0.0.1",
            "PGPORT": str(postgres.port),
            "PGUSER": postgres.user,
        }
        site = Site(system, postgres)
        site.call("migrate")
        with system, system.connect() as client:
            until("the scheduler leads", system.leader)
            until("the worker has registered", lambda: "w1" in system.nodes["sc1"].status()["alive"])
            client.options(durable=True).call("with_receipt", 0)
            yield site


def _relay_backlog(count: int) -> tuple[Figure, Figure]:
    """Return the CPU that the relay and PostgreSQL spend on a row, and the relay's peak memory."""

    def cpu() -> float:
        return cpu_seconds(relay) + cpu_seconds(postmaster)

    def is_relayed() -> bool:
        memory.append(resident(relay))
        return queue_depth(site.chains) >= count

    def is_filled() -> bool:
        return filling.done() or bool(gate.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())

    with _site() as site, ThreadPoolExecutor(1) as pool:
        site.pause()
        relay = until("the relay has started", site.relay_pid)
        postmaster = int((site.postgres.folder / "data/postmaster.pid").read_text().split()[0])
        memory: list[int] = []
        with site.postgres.connect() as gate:
            gate.execute("SELECT pg_advisory_lock(1)")
            filling = pool.submit(site.call, "fill_behind_lock", count, 1)
            until("the rows are ready to commit", is_filled, TIMEOUT_SECONDS)
            before = cpu()
        filling.result()
        until("the backlog is relayed", is_relayed, TIMEOUT_SECONDS)
        return Figure(1e6 * (cpu() - before) / count, "µs"), Figure(max(memory) / 2**20, "MiB")


def sql(bench: Bench) -> Iterator[Row]:
    """Each feature beside the same work without it, and a large backlog beside a small one, each measured once."""
    try:
        peers.find_program("initdb")
    except peers.Missing as missing:
        bench.note(f"the SQL rows are left out: {missing}")
        return
    with _site() as site:
        ours, plain = (
            partial(job_rate, site.chains, bench.scaled(1000), f'run 1 {name} {{"durable": true}}')
            for name in ("with_receipt", "without_receipt")
        )
        others = [("no receipt", plain, at_least(0.7))]
        yield in_turns_row(bench, "sql", "one-insert tasks with a receipt", "/s", ours, others)
        ours, plain = (partial(site.call, "latency", backend, bench.scaled(200)) for backend in ("outbox", "default"))
        others = [("on commit", plain, at_most(0.6))]
        yield in_turns_row(bench, "sql", "a transaction with the outbox, p50", "ms", ours, others)
        site.pause()
        ours, plain = (partial(site.call, name, bench.scaled(3000)) for name in ("relay_rate", "direct_rate"))
        others = [("direct submits", plain, at_least(0.9))]
        yield in_turns_row(bench, "sql", "tasks stored through the relay", "/s", ours, others)
    many, few = bench.backlog, bench.backlog // 10
    rows = (("CPU for a row", 1.3), ("the relay's memory", 1.2))
    for (what, most), large, small in zip(rows, _relay_backlog(many), _relay_backlog(few), strict=True):
        beside = Beside(f"{few:,} rows", small, at_most(most))
        yield Row(group="sql", what=f"{what}, {many:,} in the outbox", dida=large, beside=(beside,))
