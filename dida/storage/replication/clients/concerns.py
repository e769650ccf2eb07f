"""Write concerns: plain writes that are answered only when enough members have them."""

from __future__ import annotations

from collections.abc import Set
from typing import Any

from attrs import Factory, define, evolve, frozen

from dida.errors import UNKNOWN_OUTCOME
from dida.protocols.replication.records import Record
from dida.protocols.wire.messages import Concern, Error
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.state.replica_state import ReplicaState, write_answer


@frozen
class _Waiting:
    record: Record
    concern: Concern
    token: Any
    deadline: float


@define
class Concerns:
    """One replica's writes that wait until enough other members have them.

    Only current members count, including any that have joined since the write.
    """

    context: ReplicaContext
    state: ReplicaState
    _waiting: list[_Waiting] = Factory(list)

    @property
    def is_busy(self) -> bool:
        """True while a write waits."""
        return bool(self._waiting)

    def wait(self, record: Record, concern: Concern, token: Any, deadline: float) -> None:
        """Hold back the reply to a write until enough members have it and its dependencies, or `deadline` passes."""
        self._waiting.append(_Waiting(record, concern, token, deadline))
        self.state.table.request_check()
        self.state.sender.hasten(record.ts)

    def check(self, now: float, may_answer: bool) -> None:
        """Answer the waiting writes that have reached enough members, or whose deadline has passed.

        A write is confirmed only if `may_answer` is True. An overdue write gets `unknown-outcome`.
        """
        self.state.table.on_checked()
        if not self._waiting:
            return
        left = []
        for waiting in self._waiting:
            others_wanted = self.context.holders_wanted(waiting.concern) - 1
            if may_answer and self.state.table.count_holders(waiting.record) >= others_wanted:
                self.context.answer(waiting.token, write_answer(waiting.record), deadline=waiting.deadline)
            elif now >= waiting.deadline:
                text = "too few members confirmed the write in time"
                self.context.answer(waiting.token, Error(UNKNOWN_OUTCOME, (text,)))
            else:
                left.append(waiting)
        self._waiting = left

    def give_up(self, tokens: Set[Any], now: float) -> None:
        """Make the writes with these tokens expire at the next check, because their clients are gone."""
        self._waiting = [evolve(w, deadline=now) if w.token in tokens else w for w in self._waiting]

    def expire(self, now: float) -> None:
        """Make all waiting writes expire at the next check, as if their deadlines had passed."""
        self._waiting = [evolve(w, deadline=min(now, w.deadline)) for w in self._waiting]

    def tokens(self) -> list[Any]:
        """Return the tokens of the writes that still wait."""
        return [waiting.token for waiting in self._waiting]
