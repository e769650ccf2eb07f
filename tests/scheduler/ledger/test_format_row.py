"""The row that keeps a scheduler from leading a ledger whose format it does not know."""

import json

import pytest

from dida.errors import BadRequest
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.messages import LedgerCommit
from dida.scheduler.ledger.store.rows import Format
from dida.scheduler.ledger.store.table import LEADER
from tools.harness.leaders import LeadingScheduler
from tools.harness.ledgers import StoredLedger


def test_the_row_rises_once_all_schedulers_and_workers_know_the_format_and_never_falls():
    it, written = StoredLedger(scheduler_format=7), []
    for schedulers, workers in ((7, 8), (8, 7), (8, 8), (8, 8), (7, 7)):
        it.environment.scheduler_format, it.environment.worker_format = schedulers, lambda workers=workers: workers
        it.ledger.tick()
        written.append(it.ledger.table.flush()[0])
    assert written == [{}, {}, {"Format/ledger": '{"id":"ledger","number":8}'}, {}, {}]


def test_the_leader_row_announces_a_format_only_after_its_row_is_committed():
    leader = LeadingScheduler()
    leader.tick(1.0)
    commits = [query.request.writes for query in leader.asked(LedgerCommit)]
    marked = next(number for number, writes in enumerate(commits) if "Format/ledger" in writes)
    announced = next(number for number, writes in enumerate(commits) if json.loads(writes[LEADER]).get("format"))
    assert announced == marked + 1


def test_a_ledger_of_a_later_format_is_refused():
    it = StoredLedger()
    it.ledger.table.put(Format("ledger", LEDGER_FORMAT))
    it.advance()
    it.fail_over()
    it.ledger.table.put(Format("ledger", LEDGER_FORMAT + 1))
    it.advance()
    with pytest.raises(BadRequest, match=rf"has format {LEDGER_FORMAT + 1}, .*: upgrade this scheduler"):
        it.fail_over()
