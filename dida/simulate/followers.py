"""What simulated workers do for the ledger, besides executing steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from dida.chains.messages import Ended, Failed, ReportTo
from dida.chains.worker.effects import Report
from dida.flows.sessions import Sessions
from dida.simulate.flows import FLOWS
from dida.simulate.operators import Done
from dida.simulate.process import Process
from dida.simulate.runs import SimulatedRuns
from dida.wire.flows import Turn
from dida.wire.messages import No, Ok, Reply


class Followers:
    """The outcomes and flows that each life of a worker keeps: so few flows that many turns replay."""

    def __init__(self, world: SimulatedRuns) -> None:
        self._world = world
        self._outcomes: dict[str, dict[str, tuple[Report, Sequence[Done]]]] = defaultdict(dict)
        self._sessions: dict[str, Sessions] = defaultdict(partial(Sessions, 2))

    def keep(self, worker: Process, report: Report, log: Sequence[Done]) -> None:
        """Keep an outcome for the next leader."""
        if isinstance(report.message, Ended | Failed):
            self._outcomes[worker.incarnation][report.message.run] = report, log

    def turn(self, worker: Process, turn: Turn) -> Reply:
        """Answer a turn as a worker does."""
        sessions = self._sessions[worker.incarnation]
        replay = sessions.take(turn)
        while sessions.evicted:
            sessions.evicted.pop().close()
        if replay is None and turn.number:
            return No()
        replay = replay or FLOWS[turn.flow].replay(turn.run, turn.input)
        sessions.keep(turn, replay, turned := replay.turn(turn.events))
        return Ok((), {"turned": turned})

    def follow(self, worker: Process, leader: ReportTo) -> Reply:
        """Answer a leader's introduction as a worker does."""
        self._world.states[worker.name].leader.on_report(leader)
        self._world.adopt(worker, leader.url)
        for report, log in self._outcomes[worker.incarnation].values():
            self._world.report(worker, report, log)
        return Ok()
