"""Three storage nodes with disks, as on three hosts, are stopped by SIGTERM under load, and started in every order.

They are stopped all at once, or one after the other; they are started all at once, or so far apart that each waits for
its `--start-deadline` alone. Nothing that was confirmed may be lost. `python -m tools.scenarios.stop_orders` takes five
minutes; the test suite runs a short form.

Nobody may begin without the others by force (a new era), with one exception that the rules ask for: all were stopped at
once, and with `--membership available` the first one is alone beyond its deadline. It may give nothing up then.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from attrs import define, frozen

from dida.storage.disk.archive import NOBODY
from dida.storage.disk.checkpoint import recover
from dida.storage.replication.base.config import Config
from tools.scenarios.torture import Torture

STOPPED = (3, 1, 2)
"""The nodes in the order in which they are stopped, one after the other."""
LOAD = 100
"""Replies that the clients receive before each step."""


@frozen
class Plan:
    """How the nodes are stopped, and started again."""

    membership: str
    at_once: bool
    """True if all are stopped at once, False for one after the other."""
    started: tuple[int, ...]
    """The nodes in the order in which they are started."""
    gap: float
    """Time between two starts, in seconds."""
    deadline: float = 30.0
    """`--start-deadline`, in seconds."""

    def __str__(self) -> str:
        stopped = "all at once" if self.at_once else "one by one "
        started = " ".join(f"s{number}" for number in self.started)
        return f"{self.membership:9}  stopped {stopped}  started {started}, {self.gap:g} s between"

    @property
    def alone(self) -> bool:
        """True if the first node has to begin alone: it is in time for nobody, and its state is not older."""
        return self.membership == "available" and self.at_once and self.gap > self.deadline


@define
class Result:
    """What became of a plan."""

    plan: Plan
    wrong: list[str]
    stopping: float
    """Seconds from the first SIGTERM until the last node had ended."""
    starting: float
    """Seconds from the last start until all served."""
    forced: bool
    """True if there was a forced start."""

    def __str__(self) -> str:
        forced = "  forced start" if self.forced else ""
        text = f"{self.plan}: {self.stopping:4.1f} s to stop, {self.starting:4.1f} s to start{forced}"
        return "\n".join([text, *(f"WRONG  {what}" for what in self.wrong[:10])])


class StopOrder(Torture):
    """One plan, under load."""

    lasting = True

    def __init__(self, folder: Path, plan: Plan) -> None:
        options = ["--membership", plan.membership, "--start-deadline", f"{plan.deadline:g}"]
        options += ["--older-deadline", f"{20 * plan.deadline:g}", "--drain", "5"]
        super().__init__(folder, seconds=1, nodes=3, clients=3, seed=1, disks=True, options=options)
        self.plan = plan
        self.stopping = self.starting = 0.0

    def disturb(self, end: float) -> None:
        """Stop all nodes, and start them again."""
        self.work(LOAD)
        began = time.monotonic()
        self._stop_all()
        self.stopping = time.monotonic() - began
        self.outputs += [node.output for node in self.cluster.nodes.values()]
        for count, number in enumerate(self.plan.started):
            time.sleep(self.plan.gap if count else 0.0)
            self.cluster.start(number, ready=False)
        began = time.monotonic()
        self.cluster.wait_members(1, 2, 3, seconds=40)
        self.starting = time.monotonic() - began
        self.work(LOAD)

    def _stop_all(self) -> None:
        if self.plan.at_once:
            self.cluster.stop(*STOPPED)
            return
        first, *others = STOPPED
        self.cluster.stop(first)
        self.work(LOAD)
        for number in others:
            self.cluster.stop(number)

    def result(self) -> Result:
        """Carry the plan out."""
        wrong = self.run()
        if discarded := [status["discarded"] for status in self._all_status() if status["discarded"]]:
            wrong.append(f"updates were given up: {discarded}")
        forced = any(self._era(number) for number in self.cluster.nodes)
        if forced != self.plan.alone:
            wrong.append("there was a forced start" if forced else "there was no forced start")
        return Result(self.plan, wrong, self.stopping, self.starting, forced)

    def _all_status(self) -> Iterator[dict[str, int]]:
        return (node.status() for node in self.cluster.nodes.values())

    def _era(self, number: int) -> int:
        """Return the era of a node's view, which a forced start begins."""
        recovered, _ = recover(self.cluster.data(number), Config(), NOBODY, 0.0)
        return recovered.view.era if recovered.view is not None else 0


def carried_out(plan: Plan) -> Result:
    """Carry one plan out, in a temporary folder."""
    with tempfile.TemporaryDirectory() as folder:
        order = StopOrder(Path(folder), plan)
        try:
            return order.result()
        finally:
            order.end()


def results(plans: Iterable[Plan], side_by_side: int) -> Iterator[Result]:
    """Yield the result of each plan; so many groups of nodes run at the same time."""
    with ProcessPoolExecutor(side_by_side, multiprocessing.get_context("spawn")) as pool:
        yield from pool.map(carried_out, plans)


def main() -> int:
    """The long form: all plans."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--gap", type=float, default=40.0, help="time between two starts, in seconds")
    options.add_argument("--deadline", type=float, default=30.0, help="--start-deadline of the nodes, in seconds")
    options.add_argument("--side-by-side", type=int, default=8, help="groups of nodes that run at the same time")
    given = options.parse_args()
    orders = itertools.permutations((1, 2, 3))
    every = itertools.product((given.gap, 0.0), (False, True), ("available", "majority"), orders)
    plans = [Plan(membership, at_once, order, gap, given.deadline) for gap, at_once, membership, order in every]
    wrong = 0
    for result in results(plans, given.side_by_side):
        sys.stdout.write(f"{result}\n")
        sys.stdout.flush()
        wrong += bool(result.wrong)
    sys.stdout.write(f"{wrong} of {len(plans)} went wrong\n" if wrong else f"all {len(plans)} kept all promises\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
