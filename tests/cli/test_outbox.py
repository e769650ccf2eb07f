"""The exit status of `dida outbox`."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.protocols.wire.outbox import Backlog, ReportOutbox
from dida.scheduler.ledger.declared.outboxes import Outboxes
from dida.scheduler.ledger.store.table import Table


@pytest.mark.parametrize("form", ["table", "json", "value"])
def test_a_backlog_that_cannot_be_read_is_not_taken_for_an_empty_one(monkeypatch, form):
    outboxes = Outboxes(Table({}), 0.0)
    monkeypatch.setattr("dida.cli.outbox._ask", lambda url, request: outboxes.listing(2.0))
    outboxes.on_report(ReportOutbox("shop", "relay", Backlog(unsent=1, refused=1)), 0.0)
    assert CliRunner().invoke(main, ["outbox", "-o", form]).exit_code == 0
    outboxes.on_report(ReportOutbox("shop", "relay", None, "connection refused"), 1.0)
    done = CliRunner().invoke(main, ["outbox", "-o", form])
    assert done.exit_code == 3
    assert "the backlog of shop is unknown" in done.output
