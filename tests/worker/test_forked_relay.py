"""The relay of an application with `fork = true`, whose processes the test plays."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dida.functions.resources import CLOSE_TIMEOUT
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.runs import ListOperators
from dida.protocols.wire.status import WorkerStatus
from dida.worker.hosts.forked import ForkedRunners
from dida.worker.hosts.group import HEALTH_CHECK_INTERVAL_SECONDS
from dida.worker.hosts.relay import RelayProcess
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource
from dida.worker.server.relays import Relays
from tests.support.statuses import filled_by
from tests.worker.support import forked_pool
from tests.worker.support.forked_pool import die, last_message

worker = forked_pool.worker
MANIFEST = replace(forked_pool.MANIFEST, pooled=(), has_databases=True)


class Site:
    """Its `runners` are those of the worker's own application, and of any deployment."""

    project = "."

    def __init__(self, worker):
        self.worker, self.runners = worker, worker.runners
        self.relays = Relays(worker.runners._settings, self, self, None)

    def enter(self, code):
        return SimpleNamespace(ready=self.runners)

    def leave(self, version):
        pass

    def current_manifest(self, own):
        return None

    def follow(self, deployment=""):
        self.relays.follow(ListOperators(format=LEDGER_FORMAT, since=1.0, code=deployment, has_databases=True))
        self.worker.wait(HEALTH_CHECK_INTERVAL_SECONDS)

    def load_parent(self):
        self.runners.warm_up()
        parent = self.worker.parents[-1]
        parent.on_message(m.Loaded(0, MANIFEST))
        return parent

    def start_relay(self, parent, pid=1002, deployment=""):
        self.follow(deployment)
        (relay,) = parent._children
        relay.on_message(m.Forked(0, pid))
        relay.on_message(m.Loaded(0, MANIFEST))
        return relay


@pytest.fixture
def site(worker, monkeypatch):
    monkeypatch.setattr(RelayProcess, "start", lambda *arguments: pytest.fail("the relay imports the application"))
    return Site(worker)


def test_the_parent_forks_the_relay_and_its_successor(site):
    parent = site.load_parent()
    site.start_relay(parent)
    fork = last_message(parent)
    assert (fork.role, filled_by(site.relays, WorkerStatus)) == ("relay", {"relays": [1002]})
    parent.on_message(m.Exited(fork.id, 9))
    site.start_relay(parent, 1003)
    assert filled_by(site.relays, WorkerStatus) == {"relays": [1003]}


def test_a_relay_that_has_lost_its_parent_is_forked_by_the_next(site):
    parent = site.load_parent()
    relay = site.start_relay(parent)
    die(parent)
    assert relay in site.worker.killed
    site.start_relay(site.load_parent(), 1003)
    assert filled_by(site.relays, WorkerStatus) == {"relays": [1003]}


def test_a_relay_ends_with_its_version_and_does_not_revive_it(site):
    parent = site.load_parent()
    relay = site.start_relay(parent)
    site.runners.close()
    assert relay.was_closed
    site.worker.wait(CLOSE_TIMEOUT + 2)
    assert set(site.worker.killed) == {relay}  # the parent, which waits for it, keeps most of its time to end
    parent.on_message(m.Exited(1, 9))
    site.follow()
    assert (site.worker.parents, filled_by(site.relays, WorkerStatus)) == ([parent], {})


def test_the_relay_of_an_earlier_version_works_until_the_next_does(site):
    old = site.start_relay(site.load_parent())
    site.runners = ForkedRunners(site.runners._settings, CodeSource(".", deployment="v2"), ".", None)
    site.follow("v2")
    assert not old.was_closed
    site.start_relay(site.load_parent(), 1003, "v2")
    site.worker.wait(HEALTH_CHECK_INTERVAL_SECONDS)
    assert old.was_closed


def test_a_deployment_is_imported_for_its_relay_and_a_failure_is_reported(site):
    site.follow("v1")
    (parent,) = site.worker.parents
    parent.on_message(m.Refused(0, "boom"))
    die(parent)
    assert filled_by(site.relays, WorkerStatus) == {"problems": ["the outbox relay cannot start: boom"]}


def test_a_parent_that_does_not_fork_the_relay_is_killed(site):
    parent = site.load_parent()
    site.worker.wait(HEALTH_CHECK_INTERVAL_SECONDS)  # a parent without a pool is not watched from now on
    site.follow()
    site.worker.wait(site.runners.import_timeout + HEALTH_CHECK_INTERVAL_SECONDS)
    assert parent in site.worker.killed
