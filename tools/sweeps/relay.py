"""The outbox's relay in a simulation: `python -m tools.sweeps.relay 0-99`.

The real `Relay` works on a SQLite database, and the real `accept_batch` gives its runs to the simulated leader. Both
need more than the pure simulator may import, which is why this is a tool. A relay blocks, so virtual time goes on
inside each of its requests.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import sqlalchemy
from sqlalchemy.orm import sessionmaker
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

import dida.sql
from dida import errors
from dida.errors import DidaError, Unavailable
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.relay import KeptRuns, RelayRuns
from dida.protocols.wire.runs import OUTBOX_KEY, Run
from dida.scheduler.core.tasks import Work
from dida.scheduler.server.relayed import accept_batch
from dida.sql import batches, cleanup, registry
from dida.sql.database import Database
from dida.sql.envelope import Envelope
from dida.sql.receipts import RETENTION_SECONDS
from dida.sql.relay import Relay
from dida.sql.schema import OUTBOX, RECEIPTS
from tools.sweeps.simulator.__main__ import _seeds
from tools.sweeps.simulator.durable import DurableRuns
from tools.sweeps.simulator.scenario import Simulation, plan_of
from tools.sweeps.simulator.scheduler import Scheduler

ROWS = 12
TIMEOUT = 1.0
"""The seconds for which a relay waits for the leader."""
EPOCH = 1_800_000_000.0
"""The relay's time of day when the simulation begins."""
PLAN = {"durable": "4", "packs": "3", "rare": "no", "partitions": "no", "max_memory": "0", "full": "100"}
"""It allows durable runs, whatever else the seed draws."""


class _Interruption(BaseException):
    """Passes through a relay, which catches every Exception. It carries a finding, or else the relay is killed."""


class RelayedRuns(DurableRuns):
    """Durable runs, and an application that commits rows to its outbox while its relay dies now and then."""

    database: Database

    def begin(self) -> None:
        super().begin()
        self._rows: dict[str, str] = {}
        """The input of each committed row, by the id of its run."""
        self._unsent = ROWS
        self._receipts: set[str] = set()
        self._relay = self._new_relay()
        for number in range(ROWS):
            self.cluster.at(self.rng.uniform(0, self.plan.faults), partial(self._insert, number))
        self.cluster.at(0.0, self._run_round)

    def unfinished(self) -> list[str]:
        return super().unfinished() + ["a row of the outbox"] * self._unsent

    def judge(self) -> list[str]:
        return [*super().judge(), *self._judge_rows(), *self._judge_receipts()]

    def _judge_rows(self) -> Iterator[str]:
        for run, input in self._rows.items():
            started = [job.id for job in self.audit.jobs.values() if job.input == input]
            if started != [run]:
                yield f"the {input} of the outbox has started {started}"

    def _judge_receipts(self) -> Iterator[str]:
        kept = {run for (run,) in self.database.rows(f"SELECT run_id FROM {RECEIPTS}")}
        for run in sorted(self._receipts - kept):
            yield f"the receipt of {run} is deleted, though the run can still be retried"

    # --- the application ------------------------------------------------------------------------

    def _time_of_day(self) -> float:
        return EPOCH + self.cluster.now

    def _insert(self, number: int) -> None:
        request = Run(f"row-{number}", ("two",), id=f"{OUTBOX_KEY}{number:032x}", durable=True)
        envelope = Envelope(request)
        self._rows[envelope.run_id] = request.input
        columns = {"request_key": request.id, "run_id": envelope.run_id, "operator": "two", "attempts": 0}
        columns |= {"request": envelope.encode(), "created_at": self._time_of_day()}
        self.database.run(lambda connection: connection.insert(OUTBOX, **columns))

    def _on_sent(self, run: str) -> None:
        """Give a stored run a receipt that is old enough to be deleted, as that of a run which has waited long."""
        assert run in self.audit.jobs, f"the row of {run} is marked as sent, and its run is not committed"
        self._receipts.add(run)
        self._unsent -= 1
        columns = {"step_key": run, "run_id": run, "result": "done", "created_at": EPOCH - RETENTION_SECONDS - 1}
        self.database.run(lambda connection: connection.insert(RECEIPTS, **columns))

    # --- the relay ------------------------------------------------------------------------------

    def _new_relay(self) -> Relay:
        client: Any = self
        return Relay(self.database, client, lambda problem: True, lambda queue: None, self._time_of_day)

    def _run_round(self) -> None:
        if self._happens(0.2):  # a new relay begins with a cleanup
            self._relay = self._new_relay()
        try:
            pause = self._relay.run_round()
            assert not self._relay.is_database_failing, f"the relay has failed: {self._relay.problem}"
        except _Interruption as interruption:
            if interruption.__cause__ is not None:
                raise interruption.__cause__ from None
            self.cluster.say("the relay DIES")
            self._relay, pause = self._new_relay(), 0.1
        for (run,) in self.database.rows(f"SELECT run_id FROM {OUTBOX} WHERE sent_at IS NOT NULL ORDER BY id"):
            if run not in self._receipts:
                self._on_sent(run)
        if self._unsent:
            self.cluster.at(max(pause, 0.2), self._run_round)

    def _happens(self, probability: float) -> bool:
        return not self.calm and self.rng.random() < probability

    def ask_leader(self, request: RelayRuns | KeptRuns) -> Mapping[str, Any]:
        """Return the object of the leader's reply. The request or the reply may get lost, and the relay may die."""
        leader = self._by_role()[-1]
        outcomes: list[Ok | Failure] = []

        def arrive() -> None:
            Deferred.fromCoroutine(_answer(leader, request)).addBoth(outcomes.append)

        if not self._happens(0.2):
            self.cluster.at(0.001, partial(leader.do, leader.life, arrive))
        try:
            self.cluster.run(self.cluster.now + TIMEOUT, lambda: bool(outcomes))
            if outcomes and isinstance(outcomes[0], Failure) and not outcomes[0].check(Unavailable):
                outcomes[0].raiseException()
        except Exception as finding:
            raise _Interruption from finding
        if self._happens(0.15):
            raise _Interruption
        if not outcomes or self._happens(0.15):
            raise DidaError(errors.TIMED_OUT)
        if isinstance(outcomes[0], Failure):
            outcomes[0].raiseException()
        return outcomes[0].object


async def _answer(leader: Scheduler, request: RelayRuns | KeptRuns) -> Ok:
    jobs = leader.machine.election.ledger().jobs.all
    if isinstance(request, KeptRuns):
        return Ok((), {"runs": [run for run in request.runs if run in jobs]})
    time = leader.machine.election.environment.clock.time()
    return await accept_batch(request, partial(_admit, leader), None, time)


def _admit(leader: Scheduler, run: Run) -> Ok | Deferred[Ok]:
    def reply_to(work: Work[Any]) -> Work[None]:
        try:
            reply = yield from work
        except DidaError as problem:
            admitted.errback(problem)
        else:
            admitted.callback(reply)

    answer = leader.machine.submit(run)
    if isinstance(answer, Ok):
        return answer
    admitted = Deferred[Ok]()
    leader.tasks.start(reply_to(answer))
    return admitted


class RelaySimulation(Simulation):
    """A simulation whose plan has durable runs."""

    durable_runs = RelayedRuns

    def run(self) -> list[str]:
        assert isinstance(self.runs, RelayedRuns), "the plan must allow durable runs"
        with ExitStack() as stack:
            self.runs.database = _new_database(stack)
            for module in (batches, cleanup):
                stack.enter_context(mock.patch.object(module, "ask_leader", RelayedRuns.ask_leader))
            stack.enter_context(mock.patch.object(batches, "store_input", lambda client, input: input))
            return super().run()


def _new_database(stack: ExitStack) -> Database:
    engine = sqlalchemy.create_engine(f"sqlite:///{stack.enter_context(TemporaryDirectory())}/outbox.db")
    stack.callback(engine.dispose)
    sqlalchemy.event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous = OFF"))
    metadata = sqlalchemy.MetaData()
    dida.sql.tables(metadata)
    metadata.create_all(engine)
    database = dida.sql.SQLAlchemy(sessionmaker(engine))
    registry.unregister(database)
    stack.callback(database.close)
    return database


def main() -> int:
    """Print a line for each seed, and return 1 if one has failed."""
    parser = argparse.ArgumentParser("python -m tools.sweeps.relay", description=__doc__.partition("\n\n")[2])
    parser.add_argument("seeds", type=_seeds, metavar="A-B", help="range of seeds to run")
    has_failed = False
    for seed in parser.parse_args().seeds:
        wrong = RelaySimulation(seed, plan=plan_of(seed, PLAN)).run()
        has_failed |= bool(wrong)
        sys.stdout.write(f"seed {seed}: {'; '.join(wrong) or 'all promises kept'}\n")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
