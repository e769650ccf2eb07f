"""`dida up` announces a system only once its leader has loaded the ledger."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock, call

import pytest

from dida.base.addresses import Address
from dida.machine.project.config import Project
from dida.supervisor import running
from dida.supervisor.layout import Layout, Node
from tests.support.reporter import RecordingReporter

SCHEDULER = Node("scheduler", "sc1", Address("localhost", 2))
STORAGE = Node("storage", "s1", Address("localhost", 3))
LAYOUT = Layout(SCHEDULER, [STORAGE, SCHEDULER], [STORAGE], [SCHEDULER])
WAIT, DECLARE, ANNOUNCE = call.wait(SCHEDULER, [STORAGE]), call.declare(), call.announce()


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Returns the last steps of a start. `late` are the nodes that do not get ready."""

    def start(member, late=()):
        steps, pcs = Mock(), Mock()
        pcs.control.await_ledger, pcs.control.await_ready.return_value = steps.wait, late
        monkeypatch.setattr(running, "PcsProcess", lambda *arguments: pcs)
        monkeypatch.setattr(running, "RenewCertificates", lambda *arguments: Mock(prepare_start=lambda now: ""))
        monkeypatch.setattr(running, "is_forming", lambda folder: False)
        (tmp_path / ".dida").mkdir()
        supervisor = running.Supervisor(tmp_path / ".dida", Project(), {}, [], RecordingReporter())
        supervisor._state = supervisor._start_pcs = supervisor._start_upkeep = supervisor._duties = Mock()
        supervisor._certificates = lambda layout: ""
        supervisor._until_interrupted = lambda state, stop: nullcontext(lambda: None)
        supervisor._declare = supervisor._declare_changes = lambda *arguments: steps.declare()
        supervisor._announce = lambda *arguments: steps.announce()
        supervisor.supervised(LAYOUT, member, browser=False)
        return steps.mock_calls

    return start


def test_a_single_machine_waits_for_its_ledger(start):
    assert start(None) == [WAIT, DECLARE, ANNOUNCE]


def test_a_server_waits_for_the_ledger(start):
    assert start(MagicMock(layout=LAYOUT)) == [WAIT, DECLARE, ANNOUNCE]


def test_a_server_does_not_wait_while_its_storage_needs_other_machines(start):
    assert start(MagicMock(layout=LAYOUT), late=[STORAGE]) == [DECLARE, ANNOUNCE]
