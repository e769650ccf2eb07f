"""Reports to monitors when a replica holds back an update or request until its dependencies arrive, and releases it.

No message shows that, so this module compares what the replica holds before and after each input. It keeps nothing in
between, and a monitor that starts late still sees the end of a hold.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, NamedTuple

from twisted.logger import Logger

from dida.base.timestamps import Timestamp, lacking
from dida.process.clock import time_of_day
from dida.protocols.monitor.dependencies import timestamp
from dida.protocols.monitor.meaning import printable, word
from dida.protocols.monitor.names import Names
from dida.protocols.monitor.recorder import Recorder
from dida.protocols.monitor.replication import changes
from dida.protocols.replication.keys import client_key
from dida.protocols.replication.records import Record
from dida.protocols.wire.monitor import GOSSIP, NOTE, RECORDS, VIEWS, Event
from dida.storage.replication.base.outputs import Output
from dida.storage.replication.base.streams import incarnation_of
from dida.storage.replication.records.log import Place
from dida.storage.replication.records.operations import ReplicaRequest
from dida.storage.replication.replica import Replica

MAX_INSPECTED_PER_QUEUE = 100
"""How many of each queue's oldest entries are inspected, so that a long queue costs little."""

_log = Logger("dida.monitor")


class _Held(NamedTuple):
    """The oldest updates and user requests that are waiting for their dependencies at one moment."""

    updates: Mapping[Place, Record]
    requests: Mapping[Any, ReplicaRequest]
    """The waiting requests, by token."""
    view: str


class Holds:
    """Reports to monitors which updates and requests one replica holds back for their dependencies."""

    def __init__(self, replica: Replica, recorder: Recorder, names: Names) -> None:
        self._replica = replica
        self._recorder = recorder
        self._names = names
        self._has_logged_bug = False

    def observe(self, call: Callable[[], list[Output]]) -> list[Output]:
        """Run `call` and return its outputs. Report what the replica has held back or released meanwhile.

        `call` gives the replica one input.
        """
        state = self._replica.state
        queue, before = state.held, self._held()
        applied: list[Record] = []
        state.applied = applied
        try:
            outputs = call()
        finally:
            state.applied = None

        if self._replica.state.held is not queue:
            return outputs  # the whole state was replaced, which has a note of its own
        try:
            self._report_released(before, applied)
            self._report_held(before)
        except Exception:  # noqa: BLE001 - no bug in a monitor affects a request
            if not self._has_logged_bug:
                self._has_logged_bug = True
                _log.failure("a monitor cannot describe what this node holds")
        return outputs

    def _held(self) -> _Held:
        replica = self._replica
        updates = dict(islice(replica.state.held.records.items(), MAX_INSPECTED_PER_QUEUE))
        requests = {}
        for queue in (replica.requests.parked.requests.values(), replica.commit.waiting()):
            for waiting in islice(queue, MAX_INSPECTED_PER_QUEUE):
                if waiting.op.after and _is_user_request(waiting.op) and self._missing(waiting.op.after):
                    requests[waiting.token] = waiting.op
        return _Held(updates, requests, replica.context.view_name)

    def _missing(self, needed: Timestamp) -> Timestamp:
        """Return the entries of the timestamp `needed` that are not applied here yet.

        Entries of former members and of other groups are left out, since nothing waits for them.
        """
        streams = lacking(self._replica.state.value_ts, needed)
        return {each: needed[each] for each in streams if self._replica.context.member(incarnation_of(each))}

    def _report_held(self, before: _Held) -> None:
        held = self._held()
        for place, record in held.updates.items():
            if place not in before.updates and not record.is_heartbeat:
                self._note(f"holds {changes([record])} {self._until(record.prev)}", GOSSIP)
        for token, request in held.requests.items():
            if token not in before.requests:
                self._note(f"holds {_name_of(request)} {self._until(request.after)}", RECORDS)

    def _until(self, needed: Timestamp) -> str:
        return f"until it has {timestamp(self._missing(needed) or needed, self._names)}"

    def _report_released(self, before: _Held, applied: list[Record]) -> None:
        """Report which held-back updates have now been applied, and then which were dropped.

        An applied update is also reported if a held-back update or request was waiting for it.
        """
        awaited = {place for record in before.updates.values() for place in record.prev.items()}
        awaited.update(place for request in before.requests.values() for place in request.after.items())
        still_held = self._replica.state.held.records
        released = {place: record for place, record in before.updates.items() if place not in still_held}

        for record in applied:
            place = record.stream, record.seq
            was_held = released.pop(place, None) is not None
            if was_held or place in awaited:
                self._report_outcome("applies", record, before)
        for record in released.values():
            self._report_outcome("drops", record, before)

    def _report_outcome(self, verb: str, record: Record, before: _Held) -> None:
        if record.is_heartbeat:
            return
        text = f"{verb} {changes([record])} ({timestamp({record.stream: record.seq}, self._names)})"
        context = self._replica.context
        if context.view_name == before.view:
            self._note(text, GOSSIP)
            return

        if lost := {stream: record.prev[stream] for stream in lacking(context.base, record.prev)}:
            text += f"; {timestamp(lost, self._names)} is lost"
        self._note(text, GOSSIP, VIEWS)

    def _note(self, text: str, topic: str, *also_under: str) -> None:
        event = Event(time_of_day(), topic, NOTE, self._recorder.id, "", printable(text))
        self._recorder.audience.publish(event, *also_under)


def _is_user_request(request: ReplicaRequest) -> bool:
    """Return False for DIDA's internal requests, and True for all others.

    A request is internal if it accesses the scheduler's own data. So is a request that only adds to a run's journal.
    """
    is_note = request.journal is not None and request.journal.verb == "n"
    return not (request.ledger or is_note)


def _name_of(request: ReplicaRequest) -> str:
    if request.transaction is not None:
        return "a transaction"
    if request.verb == "list":
        return "list"
    return f"{request.verb} {word(client_key(request.key))}"
