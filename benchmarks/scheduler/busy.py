"""What many busy queues cost the leader, and how long it takes to cancel a large batch."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial

from benchmarks.common.bench import Bench
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_most, in_turns_row
from benchmarks.scheduler.leader import Simulated, simulated
from benchmarks.tasks.native import running

QUEUES = 100
PROCESSES = 8
"""So few that the runs wait in their queues, and that a commit is shared by only a few of them."""
CANCELLED = 12_000


def busy_queues(bench: Bench) -> Iterator[Row]:
    """The same tasks go to one queue, or to a hundred in turn. The workers and senders are simulated."""

    def cost(system: Simulated, queues: int) -> float:
        system.crowd.queues = [f"busy{number}" for number in range(queues)]
        return system.cost(bench.scaled(2500)).leader

    with simulated(workers=2, processes=PROCESSES) as system:
        settings = json.dumps({"concurrency": 2 * PROCESSES})
        system.change(f"queue set busy{number} {settings}" for number in range(QUEUES))
        one = ("one queue", partial(cost, system, 1), at_most(1.5))
        what = f"leader's CPU per task, {QUEUES} busy queues"
        yield in_turns_row(bench, "busy-queues", what, "ms", partial(cost, system, QUEUES), [one])


def cancel(bench: Bench) -> Iterator[Row]:
    """The time of `dida cancel --tag` includes the start of the command."""
    count = bench.scaled(CANCELLED)
    with running("dida") as system:
        turns = bench.in_turns(*(partial(system.measure, name, count) for name in ("queueing", "cancelling")))
    sending, cancelling = (Figure.median(seconds, "s") for seconds in turns)
    beside = Beside("sending them in a bulk", sending, at_most(3))
    yield Row(group="cancel", what=f"cancelling {count:,} queued runs by a tag", dida=cancelling, beside=(beside,))
