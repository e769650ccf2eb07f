"""`python -m tools.sweeps.simulator`: run seeds of the storage's simulation, and replay one with a readable trace.

A seed chooses the cluster, the network and all faults (the plan), and every throw of the dice; the same seed always
gives the same trace. Options override any part of the plan: `--replicas 3`. For a seed that fails, the findings, the
plan and the command that replays it are printed.
"""

from __future__ import annotations

import argparse
import gc
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from types import FrameType

from attrs import Factory, define, frozen

from dida.errors import UserError
from dida.protocols.replication.failpoints import FAILPOINTS
from tools.sweeps.simulator.durable import DurableRuns
from tools.sweeps.simulator.fingerprint import Fingerprint
from tools.sweeps.simulator.plan import FIELDS
from tools.sweeps.simulator.scenario import Simulation, plan_of

MAX_SEED_CPU_SECONDS = 120
"""The CPU seconds after which a seed fails, because its nodes are presumably stuck in a loop."""
SEEDS_PER_CHUNK = 5
"""How many seeds a process runs before it reports."""
MAX_SHOWN_FINDINGS = 5
"""How many findings are printed for a failing seed without `--trace`. The rest are only counted."""


@frozen
class Failure:
    """A seed whose simulation has violated a guarantee, with the findings."""

    seed: int
    wrong: list[str]
    options: str


@define
class Played:
    """The accumulated failures and statistics of several simulated seeds."""

    seeds: int = 0
    failed: list[Failure] = Factory(list)
    simulated: float = 0.0
    messages: int = 0
    fast: int = 0
    """Requests of clients that took the fast path."""
    operations: Counter[str] = Factory(Counter)
    faults: Counter[str] = Factory(Counter)
    hits: Counter[str] = Factory(Counter)
    packs: Counter[str] = Factory(Counter)

    def add(self, other: Played) -> None:
        self.seeds += other.seeds
        self.failed += other.failed
        self.simulated += other.simulated
        self.messages += other.messages
        self.fast += other.fast
        self.operations.update(other.operations)
        self.faults.update(other.faults)
        self.hits.update(other.hits)
        self.packs.update(other.packs)


def play(seeds: Sequence[int], given: Mapping[str, str]) -> Played:
    """Run the seeds, one after the other."""
    gc.set_threshold(100_000)  # what a simulation makes is nearly all alive until its end
    played = Played()
    for seed in seeds:
        simulation = Simulation(seed, plan=plan_of(seed, given))
        wrong = judged(simulation)
        if wrong:
            played.failed.append(Failure(seed, wrong, simulation.plan.options()))
        played.seeds += 1
        played.simulated += simulation.cluster.now
        played.messages += sum(cluster.messages for cluster in simulation.clusters)
        played.fast += simulation.cluster.fast
        played.operations.update(f"{event.verb} {event.outcome}" for event in simulation.clients.history)
        played.faults["seeds with starts from checkpoints"] += simulation.checkpoints.count > 0
        played.faults["snapshots compared"] += simulation.transfers.count
        for faults in simulation.faults:
            played.faults.update(faults.happened)
            played.hits.update(faults.hits)
        if isinstance(simulation.runs, DurableRuns):
            played.packs.update(simulation.runs.audit.stored.counts)
    return played


def judged(simulation: Simulation) -> list[str]:
    """Run a simulation and return its findings. Exceeding `MAX_SEED_CPU_SECONDS` counts as a failure."""

    def ring(number: int, frame: FrameType | None) -> None:
        raise TimeoutError(f"not at its end after {MAX_SEED_CPU_SECONDS} s: the nodes are in a loop")

    before = signal.signal(signal.SIGPROF, ring)
    signal.setitimer(signal.ITIMER_PROF, MAX_SEED_CPU_SECONDS)
    try:
        return simulation.run()
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def in_parallel(seeds: range, given: Mapping[str, str], jobs: int) -> Iterator[Played]:
    """Yield the results of the seeds, in their order, a few at a time."""
    chunks = [seeds[at : at + SEEDS_PER_CHUNK] for at in range(0, len(seeds), SEEDS_PER_CHUNK)]
    if jobs == 1 or len(chunks) == 1:
        yield from (play(chunk, given) for chunk in chunks)
        return
    with ProcessPoolExecutor(min(jobs, len(chunks))) as pool:
        ahead: list[Future[Played]] = []
        try:
            for chunk in chunks:
                ahead.append(pool.submit(play, chunk, given))
                if len(ahead) > 4 * jobs:
                    yield ahead.pop(0).result()
            while ahead:
                yield ahead.pop(0).result()
        finally:
            for future in ahead:
                future.cancel()


# --- what is printed ----------------------------------------------------------------------------


class Report:
    """The output: progress on a terminal, failures as they come, and a summary."""

    def __init__(self, count: int, given: Mapping[str, str]) -> None:
        self.total = Played()
        self._count = count
        self._given = "".join(f" --{name.replace('_', '-')} {text}" for name, text in given.items())
        self._began = os.times().elapsed
        self._terminal = sys.stderr.isatty()

    def add(self, played: Played) -> None:
        self.total.add(played)
        if played.failed:
            self._clear()
        for failure in played.failed:
            _say(*self._lines(failure))
        if self._terminal:
            done, failed = self.total.seeds, len(self.total.failed)
            sys.stderr.write(f"\r{done}/{self._count} seeds, {failed} failed, {self._seconds():.0f} s ")
            sys.stderr.flush()

    def _lines(self, failure: Failure) -> Iterator[str]:
        yield f"FAILED      seed {failure.seed}: {failure.wrong[0]}"
        for what in failure.wrong[1:MAX_SHOWN_FINDINGS]:
            yield f"            {what}"
        if len(failure.wrong) > MAX_SHOWN_FINDINGS:
            yield f"            and {len(failure.wrong) - MAX_SHOWN_FINDINGS} more"
        yield f"  plan      {failure.options}"
        yield f"  replay    python -m tools.sweeps.simulator --trace --seed {failure.seed}{self._given}"

    def _seconds(self) -> float:
        return os.times().elapsed - self._began

    def _clear(self) -> None:
        if self._terminal:
            sys.stderr.write("\r\033[K")
            sys.stderr.flush()

    def end(self, failpoints: bool) -> None:
        """Print the summary."""
        self._clear()
        total, seconds = self.total, self._seconds()
        failed = ", ".join(str(failure.seed) for failure in total.failed)
        each = seconds / max(1, total.seeds)
        _say(
            f"seeds       {total.seeds:,} in {seconds:.1f} s ({each:.2f} s each), {len(total.failed)} failed",
            *([f"failed      {failed}"] if failed else []),
            f"simulated   {total.simulated:,.0f} s, {total.messages:,} messages between nodes",
            f"operations  {total.operations.total():,} ({total.fast:,} by the fast path): {_counts(total.operations)}",
            f"faults      {_counts(total.faults)}",
            f"packs       {_counts(total.packs)}",
        )
        reached = sorted(FAILPOINTS, key=lambda name: (total.hits[name], name))
        least = f"{reached[0]} {total.hits[reached[0]]:,}"
        _say(f"failpoints  {sum(total.hits[name] > 0 for name in FAILPOINTS)} of {len(FAILPOINTS)} hit, least {least}")
        if failpoints:
            _say(*(f"  {name:<20}{total.hits[name]:>12,}" for name in reached))


def _counts(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items())) or "none"


def _say(*lines: str) -> None:
    for line in lines:
        sys.stdout.write(line + "\n")
    sys.stdout.flush()


_COMMON_FIELDS = re.compile(r'"(?:cluster|sender|view|deadline|at|oldest)":(?:"[^"]*"|[-+0-9.e]+),?')
"""Matches the JSON fields that nearly every message between nodes carries, so that a trace can omit them."""


def _trace(text: str) -> None:
    sys.stdout.write(_COMMON_FIELDS.sub("", text).replace(",}", "}").replace(" {}", "") + "\n")


# --- the command line ---------------------------------------------------------------------------


def _one(seed: int, given: Mapping[str, str], trace: bool, fingerprint: bool) -> int:
    whole = Fingerprint()

    def say(text: str) -> None:
        whole.add_line(text)
        if trace:
            _trace(text)

    simulation = Simulation(seed, say if trace or fingerprint else None, plan_of(seed, given))
    if fingerprint:
        whole.follow(simulation)
    if trace:
        _say(f"seed {seed}: {simulation.plan.options()}")
    wrong = judged(simulation)
    if fingerprint:
        _say(str(whole))
    if not wrong:
        _say(f"seed {seed}: all promises kept, {len(simulation.clients.history)} operations")
    elif trace:
        _say(f"seed {seed} FAILED", *(f"  {what}" for what in wrong))
    else:
        report = Report(1, given)
        report.add(Played(1, [Failure(seed, wrong, simulation.plan.options())]))
    return 1 if wrong else 0


def fingerprint_of(seed: int, given: Mapping[str, str]) -> str:
    """Run a seed, and return its fingerprint."""
    gc.set_threshold(100_000)
    whole = Fingerprint()
    simulation = Simulation(seed, whole.add_line, plan_of(seed, given))
    whole.follow(simulation)
    judged(simulation)
    return str(whole)


def _fingerprints(seeds: range, given: Mapping[str, str], jobs: int) -> int:
    with ProcessPoolExecutor(jobs) as pool:
        for seed, fingerprint in zip(seeds, pool.map(partial(fingerprint_of, given=given), seeds), strict=True):
            _say(f"{seed} {fingerprint}")
    return 0


def _many(seeds: range, given: Mapping[str, str], jobs: int, most: int, failpoints: bool) -> int:
    report = Report(len(seeds), given)
    try:
        for played in in_parallel(seeds, given, jobs):
            report.add(played)
            if len(report.total.failed) >= most:
                _say(f"stopped after {len(report.total.failed)} seeds that failed")
                break
    except BrokenProcessPool:
        raise UserError("a process of the simulation was killed: run with --jobs 1 to see more") from None
    finally:
        report.end(failpoints)
    return 1 if report.total.failed else 0


def _seeds(text: str) -> range:
    first, dash, last = text.partition("-")
    if not first.isdecimal() or (dash and not last.isdecimal()) or int(last or first) < int(first):
        raise argparse.ArgumentTypeError(f"invalid seeds {text!r}: expected FIRST-LAST, as in 0-999")
    return range(int(first), int(last or first) + 1)


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"invalid number {text!r}: expected 1 or more")
    return int(text)


def _options() -> argparse.ArgumentParser:
    options = argparse.ArgumentParser("python -m tools.sweeps.simulator", description=__doc__.partition("\n\n")[2])
    options.add_argument("--seed", type=int, metavar="N", help="one seed to run")
    options.add_argument("--seeds", type=_seeds, metavar="A-B", help="range of seeds to run (default 0-99)")
    options.add_argument(
        "--jobs", type=_count, metavar="N", default=os.cpu_count(), help="number of processes (default: the cores)"
    )
    options.add_argument(
        "--failures",
        type=_count,
        metavar="N",
        default=10,
        help="number of failed seeds after which to stop (default 10)",
    )
    options.add_argument("--failpoints", action="store_true", help="print how often each failpoint was hit")
    options.add_argument("--trace", action="store_true", help="print every message and event (with --seed)")
    options.add_argument("--fingerprint", action="store_true", help="print a hash of all that the nodes of a seed do")
    plan = options.add_argument_group("the plan", "values that the seed chooses if they are not given")
    for name, field in FIELDS.items():
        plan.add_argument(f"--{name.replace('_', '-')}", metavar="VALUE", help=field.metadata["about"])
    return options


def main(words: Sequence[str] | None = None) -> int:
    """Run the command, and return 0 if all guarantees held, 1 if not, and 130 if it was interrupted.

    `--fingerprint` without `--seed` ignores violations. Invalid options or a killed process exit with status 2.
    """
    parser = _options()
    options = parser.parse_args(words)
    given = {name: getattr(options, name) for name in FIELDS if getattr(options, name) is not None}
    if options.seed is None and options.trace:
        parser.error("--trace needs one seed: add --seed N")
    try:
        plan_of(0, given)
        if options.seed is not None:
            return _one(options.seed, given, options.trace, options.fingerprint)
        if options.fingerprint:
            return _fingerprints(options.seeds or range(100), given, options.jobs)
        return _many(options.seeds or range(100), given, options.jobs, options.failures, options.failpoints)
    except UserError as problem:
        parser.error(str(problem))
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `| head` is not an error
    sys.exit(main())
