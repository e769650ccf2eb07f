"""Reports the state of an outbox to the leading scheduler, executes its commands, and checks who owns the outbox."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from hashlib import sha256
from math import inf
from secrets import token_hex
from typing import Any

from msgspec.structs import replace

from dida.base import decoding
from dida.process.clock import monotonic, time_of_day
from dida.protocols.wire.messages import Request
from dida.protocols.wire.outbox import MAX_TEXT, Backlog, Command, CommandResult, Instructions, ReportOutbox
from dida.scheduler.ledger.declared.identity import LOCAL_PREFIX, UNCLAIMED
from dida.sql import administration
from dida.sql.database import Database

REPORT_INTERVAL = 1.0
COUNTING_SHARE = 0.05
"""The fraction of its time that a relay aims to spend, at most, on counting a long backlog of unsent rows.

It counts again after `MAX_COUNT_INTERVAL` in any case, and after a command.
"""
MAX_COUNT_INTERVAL = 20.0


class Oversight:
    """Reports one relay's state to the leader, executes the leader's commands, and checks if the relay may send.

    `ask` sends a request to the leader, and returns the JSON object of its reply.
    """

    def __init__(
        self, db: Database, ask: Callable[[Request], Mapping[str, Any]], clock: Callable[[], float] = monotonic
    ) -> None:
        self.system = ""
        """The name of the DIDA system that this relay belongs to. It is empty until the leader has sent it."""
        self._db = db
        self._ask = ask
        self._clock = clock
        self._id = token_hex(8)
        self._token = self._location = ""
        self._next_report = -inf
        self._next_count = -inf
        self._backlog = Backlog()
        self._results: dict[str, CommandResult] = {}

    def check_in(self, problem: str = "") -> bool:
        """Send the leader a report if one is due. Return True if this DIDA system owns the outbox.

        The relay may send and delete rows only if the result is True. `problem` is the relay's latest error. Raises
        DidaError if the leader does not answer, and the ORM's error if the database does not.
        """
        if self._clock() >= self._next_report:
            if self._report(problem):
                self._report(problem)
            self._next_report = self._clock() + REPORT_INTERVAL
        # The owner is read every time, because the database may have been replaced by a copy of another.
        return bool(self.system) and administration.claim(self._db, self.system) == self.system

    def _report(self, problem: str) -> bool:
        """Send one report, and execute the commands in the reply. Return True if another should follow at once.

        If the reply has a new name for the system, its commands are skipped. The next reply repeats them.
        """
        try:
            backlog = self._inspect()
        except Exception as error:  # noqa: BLE001 - the status shows it
            backlog, problem = None, self._db.explain(error)
        if self.system.startswith(LOCAL_PREFIX) and backlog is not None and not backlog.owner:
            problem = UNCLAIMED
        report = ReportOutbox(
            self._db.name, self._id, backlog, problem[:MAX_TEXT], self._results, self._token, self._location
        )
        reply = self._ask(report)
        instructions = decoding.convert(reply, Instructions)
        if instructions.system != self.system:  # The commands come again, once an outbox without an owner is claimed.
            self.system = instructions.system
            return True
        self._results = {id: self._execute(command) for id, command in instructions.commands.items()}
        return bool(self._results)

    def _inspect(self) -> Backlog:
        self._location = sha256(ascii(self._db.location).encode()).hexdigest()[:16]
        self._token = administration.token_of(self._db)
        owner = administration.claim(self._db, self.system)
        began = self._clock()
        if began >= self._next_count:
            self._backlog = administration.read_backlog(self._db, time_of_day())
            self._next_count = began + min(MAX_COUNT_INTERVAL, (self._clock() - began) / COUNTING_SHARE)
        return replace(self._backlog, owner=owner)

    def _execute(self, command: Command) -> CommandResult:
        self._next_count = -inf
        try:
            return administration.execute(self._db, self.system, command)
        except Exception as error:  # noqa: BLE001 - the user who gave the command sees it
            return CommandResult(failure=self._db.explain(error)[:MAX_TEXT])
