"""What the scheduler learns from each worker's link, and what it sends over it."""

from unittest.mock import Mock

import pytest
from twisted.internet.defer import succeed
from twisted.internet.testing import MemoryReactorClock

from dida.base.addresses import Address
from dida.errors import UNAVAILABLE
from dida.protocols.wire.chains import CancelStep, ReportTo
from dida.protocols.wire.messages import Error, Ping
from dida.protocols.wire.runs import ListOperators
from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.server import workers as module
from tests.support.worker_links import Link


@pytest.fixture
def catalog():
    return Catalog()


@pytest.fixture
def workers(monkeypatch, catalog):
    monkeypatch.setattr(module, "ReconnectingClient", Link)
    workers = module.Workers(MemoryReactorClock(), (), ReportTo("sc1:1"), LeastActive(), catalog, 30, Mock())
    for port, id in enumerate(("w1", "w2"), 1):
        workers.add(id, Address("localhost", port))
        workers.on_up(workers[id])
    return workers


def test_placement_sees_a_changed_listing_at_once(workers, catalog):
    assert catalog.count_threads("", workers.reachable) == 8
    workers["w1"].link.listing |= {"operators": {"b": "b.py"}, "threads": 1}
    workers.ask_for_operators()
    assert catalog.count_threads("", workers.reachable) == 5
    assert list(catalog.able("a", workers.reachable)) == ["w2"]


def test_placement_forgets_the_listing_of_a_worker_that_has_reconnected(workers, catalog):
    assert len(catalog.offering(workers.reachable)) == 2
    workers["w1"].link.is_mute = True
    workers.on_up(workers["w1"])
    assert list(catalog.offering(workers.reachable)) == ["w2"]
    workers["w1"].link.is_mute = False
    workers.ask_for_operators()
    assert len(catalog.offering(workers.reachable)) == 2


def test_pings_and_equal_listings_keep_what_placement_has_worked_out(workers, catalog):
    shares = catalog.pool_shares(workers.reachable)
    workers.tick()
    workers.ask_for_operators()
    assert catalog.pool_shares(workers.reachable) is shares


@pytest.mark.parametrize(("only", "told"), [("", ["w1", "w2"]), ("w2", ["w2"]), ("gone", ["w1", "w2"])])
def test_a_request_goes_to_the_one_worker_that_it_concerns(workers, only, told):
    workers.tell(CancelStep("r1"), only)
    assert [worker.id for worker in workers if CancelStep("r1") in worker.link.sent] == told


@pytest.mark.parametrize(("ago", "is_silent", "is_pinged"), [(0.9, False, False), (1, False, True), (0, True, True)])
def test_a_worker_that_has_just_replied_needs_no_ping(workers, ago, is_silent, is_pinged):
    worker = workers["w1"]
    worker.link.client.heard_at, worker.silent = -ago, is_silent
    workers.tick()
    assert (Ping() in worker.link.sent) == is_pinged
    assert not worker.silent


def test_a_worker_whose_listing_is_refused_may_have_any_operator_again(workers, catalog):
    assert not catalog.able("b", workers.reachable)
    workers["w1"].link.ask = lambda request, timeout: succeed(Error(UNAVAILABLE))
    workers.ask_for_operators()
    assert list(catalog.able("b", workers.reachable)) == ["w1"]


def test_a_worker_that_stays_away_does_not_keep_placement_starting_over(workers, catalog):
    workers["w1"].link.client = None
    workers._reactor.advance(workers.timing.gone_for)
    workers.tick()
    shares = catalog.pool_shares(workers.reachable)
    workers.tick()
    assert catalog.pool_shares(workers.reachable) is shares


@pytest.fixture
def unread(workers, catalog):
    """Both workers list an operator whose spec a run needs. Return what each was last asked to import."""
    for worker in workers:
        worker.link.listing |= {"more_specs": {"a": {"is_complete": False}}}
    workers.ask_for_operators()
    assert catalog.declared.is_pending("a", "")
    workers.tick()

    def asked():
        last = ([each for each in worker.link.sent if isinstance(each, ListOperators)][-1] for worker in workers)
        return [(request.needed, request.suspect) for request in last]

    return asked


def test_one_worker_is_asked_at_once_for_an_import_and_the_others_if_that_fails(workers, unread):
    assert unread() == [(("a",), ()), ((), ())]
    workers["w1"].link.listing |= {"more_specs": {"a": {"is_complete": False, "problem": "no module"}}}
    workers.ask_for_operators()
    assert unread() == [(("a",), ()), (("a",), ())]


def test_an_import_during_which_a_worker_has_died_is_suspect(workers, unread):
    workers["w1"].link.client = None
    workers.on_down(workers["w1"])
    workers.tick()
    assert unread()[1] == (("a",), ("a",))
