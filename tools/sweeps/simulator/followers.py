"""What simulated workers do for schedulers, besides executing steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Any, Protocol

from dida.functions.flows.sessions import Sessions
from dida.protocols.wire.chains import Ended, Failed, ReportTo
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.grammar import unstructure
from dida.protocols.wire.messages import Ok, Reply
from dida.worker.core.effects import Report
from dida.worker.core.state import WorkerState
from tools.sweeps.simulator.flows import FLOWS
from tools.sweeps.simulator.operators import ATOMIC, Done
from tools.sweeps.simulator.process import Process


class Workers(Protocol):
    """The part of `SimulatedRuns` that `Followers` needs."""

    states: dict[str, WorkerState]

    def report(
        self, worker: Process, report: Report, log: Sequence[Done] = (), then: Callable[[], None] = ...
    ) -> None: ...


class Followers:
    """The run outcomes and the suspended flows that each simulated worker holds in memory.

    A worker caches only two flows, so that flows must often be replayed.
    """

    def __init__(self, world: Workers) -> None:
        self._world = world
        self._outcomes: dict[str, dict[str, tuple[Report, Sequence[Done]]]] = defaultdict(dict)
        self._sessions: dict[str, Sessions] = defaultdict(partial(Sessions, 2))

    def keep(self, worker: Process, report: Report, log: Sequence[Done]) -> None:
        """Store a report of a run's success or failure, so that it can be sent again to the next leader."""
        if isinstance(report.message, Ended | Failed):
            self._outcomes[worker.incarnation][report.message.run] = report, log

    def take(self, worker: Process, turn: Turn) -> dict[str, Any] | None:
        """Resume a flow on a worker until it waits again, and return the fields of its reply.

        Return None if the request continues a flow that the worker no longer has in memory.
        """
        sessions = self._sessions[worker.incarnation]
        replay = sessions.take(turn)
        while sessions.evicted:
            sessions.evicted.pop().close()
        if replay is None and turn.number:
            return None
        replay = replay or FLOWS[turn.flow].replay(turn.run, turn.input)
        replay.may_run_ahead = ATOMIC.__contains__
        sessions.keep(turn, replay, turned := replay.take(turn))
        fields: dict[str, Any] = unstructure(turned)
        return fields

    def follow(self, worker: Process, leader: ReportTo, then: Callable[[Reply], None] = lambda reply: None) -> Reply:
        """Resend a worker's reports to a scheduler that has just connected. Call `then` once all are acknowledged."""
        acknowledged = count()

        def told() -> None:
            if next(acknowledged) == len(reports):  # it is also called once after all have been sent
                then(Ok())

        self._world.states[worker.name].leader.on_report(leader)
        held = [(report, ()) for report in self._world.states[worker.name].on_scheduler(leader.url)]
        reports = [*held, *self._outcomes[worker.incarnation].values()]
        for report, log in reports:
            self._world.report(worker, report, log, told)
        told()
        return Ok()
