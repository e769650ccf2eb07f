"""What a task costs that takes a value and returns another, beside Celery on Redis and beside the clone of `--with`.

The CPU time is that of all processes, including the sender. The targets are for a clone of 985e4b0b.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory
from typing import NamedTuple

from attrs import evolve, frozen

from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import cpu_seconds, listens
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_most
from benchmarks.tasks import native
from benchmarks.tasks.celery_systems import start_process
from benchmarks.tasks.encoding import codec_rows
from tools.harness.nodes import ROOT, environment, free_port, until

APPLICATION = Path(__file__).with_name("celery_app") / "values_load.py"
SIZES = {
    "100 B": (100, 25),
    "1 kB": (1000, 25),
    "20 kB": (20_000, 6),
    "100 kB": (100_000, 4),
    "200 kB": (200_000, 4),
    "5 MB": (5_000_000, 1),
}
"""The bytes of a value's JSON, and the tasks in a turn for each second of `--seconds`."""
TARGETS = (
    ("prose", "200 kB", 1, 0.75),
    ("models", "200 kB", 1, 0.75),
    ("models", "20 kB", 1, 1.1),
    ("json_text", "200 kB", 1, 1.1),
    ("json_text", "200 kB", 8, 1.1),
    ("workflow", "100 kB", 1, 1.1),
    ("html", "1 kB", 1, 1.1),
    ("record", "100 B", 1, 1.1),
    ("html", "200 kB", 1, 1.1),
    ("accents", "100 kB", 1, 1.1),
    ("dictionaries", "20 kB", 1, 1.1),
)
"""The most CPU time for each kind and size of value and number of senders, as a share of the old clone's."""
SHORT_TURNS = 4
"""Values get this many times the turns beside the old clone, so that a few percent can be told from noise."""


class Cost(NamedTuple):
    """The milliseconds of one task."""

    elapsed: float
    cpu: float


@frozen
class System:
    """A sender that stays up, and the processes from which its broker and workers descend."""

    sender: Popen[str]
    roots: Sequence[int]

    def cost(self, kind: str, size: int, count: int, senders: int = 1) -> Cost:
        """Return the mean cost of so many tasks with values of `size` bytes. Raises LoadFailed."""
        assert self.sender.stdout is not None
        before = sum(map(cpu_seconds, self.roots))
        print(kind, size, count, senders, file=self.sender.stdin, flush=True)
        answer = self.sender.stdout.readline()
        if not answer:
            raise LoadFailed(f"the sender of {kind} has ended")

        elapsed, cpu = map(float, answer.split())
        cpu += sum(map(cpu_seconds, self.roots)) - before
        return Cost(1000 * elapsed / count, 1000 * cpu / count)


@contextmanager
def running(library: str, clone: Path = ROOT, python: str = sys.executable) -> Iterator[System]:
    """Start a library's broker, its workers and a sender, with the code of a clone."""
    if library == "celery" and not (find_spec("celery") and find_spec("redis")):
        raise peers.Missing("pip install celery redis")

    with ExitStack() as stack:
        folder, port = Path(stack.enter_context(TemporaryDirectory())), free_port()
        shutil.copy(APPLICATION, folder)
        url = f"redis://127.0.0.1:{port}"
        variables = environment({"BENCH_LIBRARY": library, "BENCH_BROKER": url, "PYTHONPATH": str(clone)})

        def start(*command: str) -> int:
            return start_process(stack, command, folder, variables).pid

        if library == "dida":
            (folder / "dida.toml").write_text(native.SETTINGS.replace(native.APPLICATION.stem, APPLICATION.stem))
            roots = [start(python, "-m", "dida.cli.main", "up", "--quiet", "--ports", str(port))]
            until("dida up is ready", (folder / ".dida/system.json").exists, peers.TIMEOUT)
        else:
            roots = [start(peers.find_program("redis-server"), "--bind", "127.0.0.1", "--port", str(port))]
            until("Redis listens", lambda: listens(port))
            roots.append(start(python, "-m", "celery", "-A", APPLICATION.stem, "worker", "--concurrency", "2"))

        with Popen([python, APPLICATION.name], cwd=folder, env=variables, stdin=PIPE, stdout=PIPE, text=True) as sender:
            system = System(sender, roots)
            system.cost("json_text", *SIZES["200 kB"])  # the first large value opens connections and imports modules
            yield system


def _in_turns(bench: Bench, size: str, sides: Sequence[tuple[System, str]], senders: int = 1) -> list[list[Cost]]:
    """Return the turns of each side, which is a system and a kind of value."""
    for system, kind in sides:
        system.cost(kind, 1000, 3)  # warm-up
    length, count = SIZES[size]
    count = bench.scaled(count) * (1 if senders == 1 else senders // 2)
    return bench.in_turns(*(partial(system.cost, kind, length, count, senders) for system, kind in sides))


def _name(kind: str) -> str:
    return "JSON text" if kind == "json_text" else kind


def _cpu(turns: Sequence[Cost]) -> Figure:
    return Figure.median([turn.cpu for turn in turns], "ms")


def _elapsed(turns: Sequence[Cost]) -> Figure:
    return Figure.median([turn.elapsed for turn in turns], "ms")


def _beside_old_clone(bench: Bench, ours: System, clone: Path) -> Iterator[Row]:
    with running("dida", clone, str(clone / ".venv/bin/python")) as theirs:
        longer = evolve(bench, turns=SHORT_TURNS * bench.turns)
        for kind, size, senders, most in TARGETS:
            new, old = _in_turns(longer, size, [(ours, kind), (theirs, kind)], senders)
            beside = (Beside(clone.name, _cpu(old), at_most(most)),)
            what = f"{_name(kind)}, {size}{f', {senders} senders' if senders > 1 else ''}: CPU time"
            yield Row(group="values", what=what, dida=_cpu(new), beside=beside)


def _beside_celery(bench: Bench, ours: System, celery: System | None, size: str) -> Iterator[Row]:
    for kinds in (["json_text"], ["prose"], ["dictionaries", "dataclasses"]):
        sides = [(ours, kind) for kind in kinds]
        if celery:
            sides.append((celery, kinds[0]))
        found = _in_turns(bench, size, sides)

        for kind, turns in zip(kinds, found, strict=False):
            for what, figure in ((f"{_name(kind)}, {size}: CPU time", _cpu), ("  a send and its result", _elapsed)):
                beside = (Beside("Celery", figure(found[-1])),) if celery else ()
                yield Row(group="values", what=what, dida=figure(turns), beside=beside)


def values(bench: Bench) -> Iterator[Row]:
    """Each sender waits for each result before it sends the next task."""
    bench.note("a default Redis neither replicates nor syncs")
    bench.note("Celery sends dictionaries in place of dataclasses, and checks no types")
    yield from codec_rows(bench)
    with ExitStack() as stack:
        ours = stack.enter_context(running("dida"))
        if bench.old_clone:
            yield from _beside_old_clone(bench, ours, bench.old_clone)
        else:
            bench.note("the ratios of values to older code are left out: name its clone with WITH=FOLDER")

        celery = bench.peer(stack, "Celery", running("celery"))
        for size in ("1 kB", "20 kB", "200 kB", "5 MB"):
            yield from _beside_celery(bench, ours, celery, size)
