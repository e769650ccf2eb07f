"""The relay of one database, which polls its outbox table and submits the committed rows to the scheduler as runs.

A row is marked as sent only after its run is stored. After a crash in between it is sent again, which its idempotency
key makes harmless.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from math import inf

from dida.client.sync import Client
from dida.errors import DidaError, Unavailable, plain
from dida.sql import backlog
from dida.sql.batches import Batch
from dida.sql.cleanup import Cleanup
from dida.sql.database import Database
from dida.sql.lease import Lease
from dida.sql.stray_outboxes import StrayRowSearch

POLL_INTERVAL = 0.05
MAX_POLL_INTERVAL = 0.5
"""The seconds between two polls of a relay that is idle, has failed, or lacks the lease."""
IDLE_FACTOR = 0.01
"""An idle relay's poll interval, as a fraction of the time since it last saw a row.

The interval stays between `POLL_INTERVAL` and `MAX_POLL_INTERVAL`, so it starts to grow after five idle seconds.
"""
MAX_ROUND_SECONDS = 1.0
"""The time limit of one round of sending, in seconds. After it, the round starts no further batch."""
WRITE_CHECK_INTERVAL = 1.0
"""Seconds between an idle relay's checks that its database server has not become read-only."""


class Relay:
    """Sends a database's outbox rows to the scheduler. Each blocking call of `run_round` sends some.

    `check_in` is called before each round with the relay's current error. It returns False if this DIDA system must
    leave the database alone. `create_queue` creates a missing queue, or raises DidaError. `clock` returns the Unix
    time.
    """

    def __init__(
        self,
        database: Database,
        client: Client,
        check_in: Callable[[str], bool],
        create_queue: Callable[[str], None],
        clock: Callable[[], float],
    ) -> None:
        self._database = database
        self._client = client
        self._check_in = check_in
        self._create_queue = create_queue
        self._clock = clock
        self._lease = Lease(database, os.urandom(8).hex())
        self._cleanup = Cleanup(database, client)
        self._stray_rows = StrayRowSearch(database)
        self._last_row_at = clock()
        self._writable_at = -inf
        self._sizes: dict[int, int] = {}
        """The request sizes of the last round's due rows, by id. They are cached, since a round may not send all."""
        self._sending_problem = ""
        self._cleanup_problem = ""
        self.is_database_failing = False
        """True if the last round has failed, and not because of the scheduler."""

    @property
    def problem(self) -> str:
        """Why sending or cleaning up fails, or a warning about an outbox that no relay reads. Otherwise it is empty.

        A refused row stores its own error. An outbox that another system owns is not reported here.
        """
        return self._sending_problem or self._stray_rows.problem or self._cleanup_problem

    def run_round(self) -> float:
        """Send the next rows, and delete some old ones if that is due. Return the seconds until the next round."""
        try:
            may_send = self._check_in(self.problem)
            pause = self._send() if may_send else MAX_POLL_INTERVAL
            self._stray_rows.advance(self._clock())
        except Exception as error:  # noqa: BLE001 - an ORM or its driver may raise anything, and the status shows it
            self._sending_problem = self._explain(error)
            self.is_database_failing = not isinstance(error, DidaError)
            return MAX_POLL_INTERVAL
        self._sending_problem = ""
        self.is_database_failing = False
        if may_send and self._cleanup.is_due(self._clock()):
            self._clean_up()
            return min(pause, POLL_INTERVAL)
        return pause

    def _send(self) -> float:
        began = self._clock()
        due = self._database.run(partial(backlog.due_rows, now=began))
        if not due:
            self._check_writable(began)
            return min(MAX_POLL_INTERVAL, max(POLL_INTERVAL, IDLE_FACTOR * (began - self._last_row_at)))
        self._last_row_at = began
        if not self._lease.acquire(began):
            return MAX_POLL_INTERVAL
        for ids in backlog.split_by_size(self._measure(due)):
            self._send_batch(ids)
            if self._clock() > began + MAX_ROUND_SECONDS:
                return 0.0
        if len(due) == backlog.PAGE_ROWS:
            return 0.0
        return max(0.0, POLL_INTERVAL - abs(self._clock() - began))

    def _check_writable(self, now: float) -> None:
        """Raise the ORM's error if the server is read-only. After a success, skip this for `WRITE_CHECK_INTERVAL`.

        This detects a database failover. The old primary may never get another row, so reading alone would show nothing
        wrong.
        """
        if not 0 <= now - self._writable_at < WRITE_CHECK_INTERVAL:
            self._database.check_writable()
            self._writable_at = now

    def _measure(self, ids: list[int]) -> dict[int, int]:
        """Return the request sizes of the rows in `ids`, in that order. A row that is gone may be left out."""
        if new := [id for id in ids if id not in self._sizes]:
            self._sizes |= self._database.run(partial(backlog.measure, ids=new))
        self._sizes = {id: self._sizes[id] for id in ids if id in self._sizes}
        return self._sizes

    def _send_batch(self, ids: list[int]) -> None:
        rows = self._database.run(partial(backlog.read_unsent, ids=ids))
        outcomes = Batch(self._client, self._create_queue, self._clock()).submit(rows)
        self._database.run(partial(backlog.record, outcomes=outcomes, now=self._clock()))
        if outcomes.obstacle:
            raise Unavailable(outcomes.obstacle)

    def _clean_up(self) -> None:
        try:
            self._cleanup.advance(self._clock())
        except Exception as error:  # noqa: BLE001 - as above
            self._cleanup_problem = f"old rows cannot be deleted: {self._explain(error)}"
        else:
            self._cleanup_problem = ""

    def _explain(self, error: Exception) -> str:
        return plain(error) if isinstance(error, DidaError) else self._database.explain(error)
