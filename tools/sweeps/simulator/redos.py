"""Clients that redo a call of waiting workflows, while leaders change."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from dida.protocols.wire.durable import Redo, Signal
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Run
from dida.scheduler.ledger.store.rows import DONE, ENDED, Job
from tools.sweeps.simulator.flows import REDONE_FLOW
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.runs import SimulatedRuns

MAX_REDOS = 3
PAUSES = (0.0, 0.3, 1.0, 3.0)
CLIENT_SESSION = "0" * 16
"""Makes an id look generated, as that of a client is. Only then is a refusal remembered for a late copy."""


class RedoClients:
    """Starts workflows, and for each alternates early approvals with redos that drop them.

    Every accepted redo must repeat its call once, and nothing else. The workflow must read the last approval that no
    redo has dropped.
    """

    def __init__(self, world: SimulatedRuns, submit: Submit) -> None:
        self._world = world
        self._submit = submit
        self._accepted: Counter[str] = Counter()

    def begin(self) -> None:
        """Start the workflows at random times."""
        for number in range(self._world.plan.redos):
            run = Run("in", (REDONE_FLOW,), id=f"redo{number}", durable=True)
            self._submit(run, self._on_started, self._world.rng.uniform(0, 0.5 * self._world.plan.faults))

    def _on_started(self, reply: Ok) -> None:
        self._accepted[reply.words[0]] = 0
        self._redo(reply.words[0], MAX_REDOS)

    def _redo(self, run: str, left: int) -> None:
        if left:
            request = Redo(run, id=f"{CLIENT_SESSION}:{left}", tasks=("own",), signals="drop")
            self._submit(request, partial(self._on_redone, run, left), self._world.rng.choice(PAUSES))
        else:
            end = partial(self._submit, Signal(run, "end", "yes", id="end"), lambda reply: None, 0.0)
            self._approve(run, left, end)

    def _on_redone(self, run: str, left: int, reply: Ok) -> None:
        self._accepted[run] += bool(reply.words)
        if self._accepted[run]:
            self._approve(run, left, partial(self._redo, run, left - 1))
        else:  # an approval from before the first call would rightly stay
            self._redo(run, left - 1)

    def _approve(self, run: str, number: int, then: Callable[[], None]) -> None:
        approval = Signal(run, "approve", str(self._accepted[run]), id=f"approval-{number}")
        self._submit(approval, lambda reply: then(), self._world.rng.choice(PAUSES))

    def judge(self, jobs: Mapping[str, Job]) -> Iterator[str]:
        """Yield a message for each workflow that has repeated too much or too little."""
        for run, accepted in self._accepted.items():
            job = jobs[run]
            children = [each for each in jobs.values() if each.parent == run]
            if job.phase not in ENDED or any(each.phase != DONE for each in children):
                continue  # a call has lost too many workers
            counts = Counter(each.input for each in children)
            expected = {"sum": 1 + accepted, "kept": 1, "release": 1}
            if counts != expected:
                yield f"{run} was redone {accepted} times, and has the calls {dict(counts)}"
            if job.failure is None or not job.failure.reason.endswith(f"approval {accepted}"):
                yield f"{run} was redone {accepted} times, and has ended with {job.failure}"
