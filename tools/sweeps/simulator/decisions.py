"""Simulates runs that record their outcome before they act on it, as Celery's tasks do."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import CallInfo, Cancel, Run
from dida.protocols.wire.settings import build
from dida.scheduler.ledger.store.rows import DONE, Job
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.operators import CALLBACK
from tools.sweeps.simulator.runs import SimulatedRuns


class DecidingClients:
    """Starts Celery-style runs, cancels some, and checks that each run acts on exactly one outcome.

    A run's epilogue is its handler for cancellations and unreported failures. Starting the epilogue counts as acting on
    an outcome.
    """

    def __init__(self, world: SimulatedRuns, submit: Submit) -> None:
        self._world = world
        self._submit = submit

    def begin(self) -> None:
        """Start the runs at random times."""
        rng = self._world.rng
        for number in range(rng.randrange(5)):
            request = build(
                Run,
                input="in",
                operator=(rng.choice(("early_task", "late_task")),),
                id=f"task{number}",
                durable=True,
                run_deadline=rng.choice((None, None, 0.3)),
            )
            request = replace(request, call=CallInfo(epilogue="looks"))
            self._submit(request, self._on_started, rng.uniform(0, 0.8 * self._world.plan.faults))

    def _on_started(self, reply: Ok) -> None:
        if reply.words and self._world.rng.random() < 0.5:
            self._submit(Cancel(reply.words[0]), lambda reply: None, self._world.rng.expovariate(8))

    def judge(self, jobs: Mapping[str, Job]) -> Iterator[str]:
        """Yield a violation for each run that acted on no outcome, on several, or on one that contradicts its phase.

        If a run's epilogue is told that the outcome is `unsettled`, the epilogue does not count as an outcome. Such a
        run must merely not have acted on several.
        """
        for job in jobs.values():
            if job.call is None or not job.call.epilogue:
                continue
            endings = set(self._world.endings.get(job.id, ()))
            epilogue = jobs[job.epilogue].call if job.epilogue else None
            if epilogue and epilogue.ending and epilogue.ending[0] == "unsettled":
                if len(endings) > 1:
                    yield f"{job.id} has the endings {sorted(endings)}"
                continue
            if epilogue:
                endings.add("epilogue")
            if len(endings) != 1 or (job.phase == DONE) != min(endings).startswith(CALLBACK):
                yield f"{job.id} is {job.phase}, and has the endings {sorted(endings)}"
