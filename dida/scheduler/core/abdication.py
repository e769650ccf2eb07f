"""A leader that reaches no worker hands the lead over if a standby reaches some.

It would otherwise keep the lead for good, since its commits succeed. The lead cannot go back and forth, because a
scheduler that has a worker never gives it up. A worker that has stopped or is paused is missing at the standby too.
"""

from __future__ import annotations

from math import inf

from dida.protocols.wire.messages import Ok, System
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import AskScheduler, Log, Wait
from dida.scheduler.core.election import Election
from dida.scheduler.core.tasks import Work
from dida.scheduler.ledger.leading.succession import TAKEOVER

WORKERLESS_SECONDS = 6.0
"""How long a leader goes without workers before it asks whether a standby has any.

It then asks again at the same interval.
"""
CONFIRMATIONS = 3
CONFIRMATION_PAUSE = 2.0
"""The seconds between two checks that a standby has workers.

The leader checks `CONFIRMATIONS` times in a row. That gives a new worker time to reach both schedulers.
"""


class Abdication:
    """Makes a leader without workers resign in favour of a standby that has some."""

    def __init__(self, context: Context, election: Election) -> None:
        self._context = context
        self._election = election
        self._alone_since = inf
        self._is_asking = False

    def tick(self, now: float) -> None:
        """Ask the standbys whether they have workers, once this leader has had none for `WORKERLESS_SECONDS`.

        They are not asked if a network partition could split the storage.
        """
        if self._is_asking or not self._is_alone():
            self._alone_since = inf
            return

        self._alone_since = min(self._alone_since, now)
        if now >= self._alone_since + WORKERLESS_SECONDS:
            self._is_asking = True
            self._context.tasks.start(self._look_for_successor())

    def _is_alone(self) -> bool:
        """Return True if this scheduler leads, reaches no worker, and may let a standby take over.

        A handover is ruled out if a network partition could split the storage into two working halves. In that case, a
        standby that has seen this leader commit would not take over.
        """
        election, workers = self._election, self._context.workers
        if workers.reachable or workers.there:
            return False
        return election.state.certain and not election.environment.splittable

    def _look_for_successor(self) -> Work[None]:
        for standby in self._election.able_standbys:
            if (yield from self._has_workers(str(standby.address))):
                text = f"handing the lead over: this scheduler reaches no worker, but {standby.id} does"
                self._context.tasks.perform(Log("warn", text))
                yield from self._election.release()
                if self._election.active:  # else the scheduler has stopped meanwhile
                    self._election.resign(pause=TAKEOVER / 2)
                break
        self._is_asking = False

    def _has_workers(self, url: str) -> Work[bool]:
        for confirmations in range(CONFIRMATIONS):
            if confirmations:
                yield Wait(seconds=CONFIRMATION_PAUSE)
            reply = yield AskScheduler(url, System())
            if not (isinstance(reply, Ok) and reply.object.get("workers") and self._is_alone()):
                return False
        return True
