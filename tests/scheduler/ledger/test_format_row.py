"""The row that keeps a scheduler from leading a ledger whose format it does not know."""

import json

import pytest

from dida.errors import BadRequest
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.messages import LedgerCommit
from dida.scheduler.ledger.store.rows import Format
from dida.scheduler.ledger.store.table import LEADER
from tests.support.leaders import LeadingScheduler
from tests.support.ledgers import StoredLedger


def test_the_row_is_written_once_all_know_format_7_and_never_falls():
    it, written = StoredLedger(), []
    for format in (0, 6, 7, 7, 6):
        it.environment.scheduler_format = format
        it.ledger.tick()
        written.append(it.ledger.table.flush()[0])
    assert written == [{}, {}, {"Format/ledger": '{"id":"ledger","number":7}'}, {}, {}]


def test_the_commit_that_raises_the_format_has_the_row():
    leader = LeadingScheduler()
    leader.tick(1.0)
    commits = (query.request.writes for query in leader.asked(LedgerCommit))
    assert "Format/ledger" in next(writes for writes in commits if json.loads(writes[LEADER]).get("format"))


def test_a_ledger_of_a_later_format_is_refused():
    it = StoredLedger()
    it.ledger.table.put(Format("ledger", LEDGER_FORMAT))
    it.advance()
    it.fail_over()
    it.ledger.table.put(Format("ledger", LEDGER_FORMAT + 1))
    it.advance()
    with pytest.raises(BadRequest, match=rf"has format {LEDGER_FORMAT + 1}, .*: upgrade this scheduler"):
        it.fail_over()
