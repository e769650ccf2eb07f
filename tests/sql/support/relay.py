"""Outbox rows, and a scheduler for the relay to send them to."""

import os
from functools import partial

import pytest

from dida.errors import Forbidden
from dida.protocols.wire import grammar
from dida.protocols.wire.durable import NO_QUEUE
from dida.protocols.wire.relay import KeptRuns
from dida.protocols.wire.run_ids import outbox_run_id
from dida.protocols.wire.runs import OUTBOX_KEY, Run
from dida.sql import backlog, batches, cleanup
from dida.sql.envelope import Envelope
from dida.sql.relay import Relay

NOW = 1_800_000_000.0


def row_of(input, operator="echo", queue="", creates_queue=False, **columns):
    key = OUTBOX_KEY + os.urandom(8).hex()
    envelope = Envelope(Run(input, (operator,), id=key, durable=True, queue=queue), creates_queue=creates_queue)
    identity = {"request_key": key, "run_id": outbox_run_id(key), "operator": operator}
    return {**identity, "request": envelope.encode(), "created_at": NOW, "attempts": 0, **columns}


def insert(db, *rows):
    db.run(lambda connection: [connection.insert("dida_outbox", **row) for row in rows])
    return [row["run_id"] for row in rows]


def unsent(db):
    return db.rows("SELECT attempts, error FROM dida_outbox WHERE sent_at IS NULL ORDER BY id")


class Scheduler:
    """`verdicts` has a member of the reply, or an exception, for the runs with some inputs."""

    def __init__(self, db):
        self.now = NOW
        self.clock_error = 0
        """By how much the relay's clock, `now`, is ahead of the leader's."""
        self.batches = []
        self.rechecked = []
        self.verdicts = {}
        self.queues = {""}
        self.is_owner = True
        self.new_relay = partial(Relay, db, None, lambda problem: self.is_owner, self.create_queue, lambda: self.now)
        self.relay = self.new_relay()

    def round_after(self, seconds=0):
        self.now += seconds
        self.batches = []
        self.pause = self.relay.run_round()
        return self.batches

    def create_queue(self, name):
        if name == "secret":
            raise Forbidden("ask an admin")
        self.queues.add(name)

    def ask(self, client, request):
        if isinstance(request, KeptRuns):
            return {"runs": [run for run in request.runs if run == "kept"], "time": self.now - self.clock_error}
        assert len(grammar.encode(request)) < grammar.MAX_LINE
        self.batches.append([run.input[:10] for run in request.runs])
        self.rechecked += [run.input for run in request.runs if run.id in request.recheck]
        reply = {"refused": {}, "postponed": {}, "deleted": {}, "missing_queue": []}
        for run in request.runs:
            verdict = self.verdicts.get(run.input)
            if isinstance(verdict, Exception):
                raise verdict
            if verdict:
                reply[verdict][run.id] = "not now"
            elif run.queue not in self.queues:
                reply["refused"][run.id] = NO_QUEUE.format(run.queue)
                reply["missing_queue"].append(run.id)
        return {**reply, "deleted": list(reply["deleted"]), "time": self.now - self.clock_error}


@pytest.fixture
def scheduler(db, monkeypatch):
    scheduler = Scheduler(db)
    monkeypatch.setattr(batches, "ask_leader", scheduler.ask)
    monkeypatch.setattr(cleanup, "ask_leader", scheduler.ask)
    monkeypatch.setattr(batches, "store_input", lambda client, input: input)
    monkeypatch.setattr(backlog, "PAGE_ROWS", 3)
    return scheduler
