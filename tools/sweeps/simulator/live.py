"""The clients of live runs in a simulation: stream readers, requests, debounced submissions and waiting steps."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import pairwise

from dida.protocols.wire.live import AskFlow, Items, ReadStream
from dida.protocols.wire.messages import Ok, Reply, Request, UpdateIf
from dida.protocols.wire.runs import Run
from dida.protocols.wire.settings import build
from dida.scheduler.ledger.store.rows import DONE, Chunk, Job
from dida.scheduler.ledger.store.table import Table
from tools.sweeps.simulator.operators import GATE, OPEN
from tools.sweeps.simulator.runs import SimulatedRuns

REQUESTS, EDITS, WAITERS = 3, 5, 3
Submit = Callable[[Request, Callable[[Ok], None], float], None]


class LiveClients:
    """Simulated clients that read streams, send requests to flows, submit debounced runs and wake waiting steps.

    `submit` sends a request after a delay, and repeats it until it is answered. Its callback gets the `Ok` reply, or an
    empty `Ok` after an error.
    """

    def __init__(self, world: SimulatedRuns, submit: Submit, is_committed: Callable[[str], bool]) -> None:
        self._is_committed = is_committed
        self._world, self._submit, self._rng = world, submit, world.rng
        self._read: dict[str, list[Items]] = {}
        """The stream items that the reader of each run has received."""
        self._edited = False

    def begin(self) -> None:
        """Start some of the workloads, at random times."""
        rng, late = self._rng, partial(self._rng.uniform, 0, 0.6 * self._world.plan.faults)
        for number in range(rng.randrange(3)):
            self._submit(Run("0", ("talker",), id=f"talker{number}", durable=True), self._talk, late())
        if rng.random() < 0.6:
            self._edited = True
            self._edit(0, late())
        if rng.random() < 0.6:
            for number in range(WAITERS):
                self._submit(Run("in", ("gated",), id=f"gated{number}", durable=True), lambda reply: None, late())
            self._world.cluster.at(late(), partial(self._open_gate, 0))

    def _talk(self, started: Ok) -> None:
        self._read[run := started.words[0]] = []
        self._follow(run, 0)
        self._ask(run, 1)

    def _follow(self, run: str, after: int) -> None:
        def read(reply: Ok) -> None:
            page: list[Items] = reply.object.get("items", [])
            assert all(self._is_committed(f"Chunk/{run}/{it.offset}") for it in page), f"{page} is read too soon"
            self._read[run] += page
            if not reply.object.get("ended") and self._is_committed(f"Job/{run}"):
                self._follow(run, page[-1].offset + max(0, len(page[-1].values) - 1) if page else after)

        self._submit(ReadStream(run, after, wait=0.4), read, 0.0)

    def _ask(self, run: str, number: int) -> None:
        """Ask a flow to add one to its total, and check the reply.

        `number` counts these requests from 1. The total must equal `number`, even if a request was sent twice.
        """

        def answered(reply: Ok) -> None:
            assert reply.words in ((), (str(number),)), f"request {number} to {run} was answered {reply.words}"
            if (not reply.words or number < REQUESTS) and self._is_committed(f"Job/{run}"):
                self._ask(run, number + bool(reply.words))

        self._submit(AskFlow(run, "add", "1", id=str(number), wait=0.4), answered, self._rng.choice((0.0, 0.5)))

    def _edit(self, number: int, delay: float) -> None:
        """Submit a debounced run with the input `number`, followed by a late duplicate of the previous submission."""

        def request(number: int) -> Run:
            return build(Run, input=str(number), operator=("looks",), id=f"edit{number}", unique="u", debounce=0.3)

        def accepted(reply: Ok) -> None:
            self._submit(request(max(0, number - 1)), lambda reply: None, 0.0)
            if number + 1 < EDITS:
                self._edit(number + 1, self._rng.choice((0.05, 0.3, 0.6)))

        self._submit(request(number), accepted, delay)

    def _open_gate(self, value: int) -> None:
        def swapped(reply: Reply) -> None:
            if value + 1 < OPEN:
                self._world.cluster.at(self._rng.uniform(0, 2), partial(self._open_gate, value + 1))

        self._world.storage(self._world.group_of(GATE), lambda: UpdateIf(GATE, str(value), str(value + 1)), swapped)

    # --- the verdict ----------------------------------------------------------------------------

    def judge(self, table: Table, jobs: Mapping[str, Job]) -> Iterator[str]:
        """Yield a message for each error in the streams or debounced runs. `table` has the committed rows."""
        for run, read in self._read.items():
            if run not in table[Job]:
                continue  # its pack was dropped
            stored = sorted((it.items for it in table[Chunk].values() if it.run == run), key=lambda it: it.offset)
            if read != stored:
                yield f"the reader of {run} got {read}, and its stream has {stored}"
            if jobs[run].phase == DONE and (problem := _wrong_items(stored, json.loads(jobs[run].steps[-1].output))):
                yield f"{run} {problem}"
        edits = sorted((job for job in jobs.values() if job.option("unique")), key=lambda job: job.number)
        for earlier, later in pairwise(edits):
            if later.input <= earlier.input or later.began < earlier.ended - 2:  # the leaders' clocks differ
                yield f"{later.id} with the input {later.input} does not follow {earlier.id} with {earlier.input}"
        if self._edited and edits[-1].input != str(EDITS - 1):
            yield f"the last debounced run has the input {edits[-1].input}"


def _wrong_items(stream: list[Items], expected: list[str]) -> str:
    """Return a message if the stream's items, without the superseded ones, differ from `expected`, or else ""."""
    void = {offset for it in stream for first, last in it.superseded for offset in range(first, last + 1)}
    found = [json.loads(text) for it in stream for at, text in enumerate(it.values, it.offset) if at not in void]
    return "" if found == expected else f"has emitted {found}, and its result accounts for {expected}"
