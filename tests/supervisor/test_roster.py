"""The duties that copy the roster and renew certificates, with a server in memory."""

import pytest
from msgspec import structs
from twisted.internet.task import Clock

from dida.client.connections.membership import Removed
from dida.errors import Unavailable, Unreachable
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.pcs.backups import BackupPort
from dida.machine.pcs.cluster import ClusterPort
from dida.process.clock import utc
from dida.protocols.wire.backups import ExchangeGeneration, Generation
from dida.supervisor.certificates import RenewCertificates
from dida.supervisor.duties import Duties, Duty
from dida.supervisor.roster import MAX_ISOLATION_SECONDS
from dida.supervisor.upkeep import Upkeep
from tests.protocols.security.support import SETTINGS, join
from tests.support.reporter import RecordingReporter


class Pair:
    """A server, and the duties of a worker machine."""

    def __init__(self, path):
        self.server = MachineFolder(path / "host1" / "cluster")
        registrar.found(self.server, "host1", SETTINGS, 1, utc())
        self.worker = join(self.server, path / "gpu1" / "cluster", "worker", "gpu1")
        self.is_up = True
        self.during_request = lambda: None
        self.clock = Clock()
        self.duties = Duties("gpu1", RecordingReporter(), self.clock.seconds)
        self.upkeep = Upkeep(self.worker, self, self.duties, lambda: None)
        self.upkeep.add_duties()

    def ask(self, address, request, timeout):
        if address.host != "host1" or not self.is_up:
            raise Unreachable("down")
        if isinstance(request, ExchangeGeneration):
            return BackupPort(self.server.path.parent).exchange(request.mine)
        self.during_request()
        return ClusterPort(self.clock, self.server.path).roster(request.digest, None)

    def problems_after(self, seconds):
        self.duties.run_once(self.clock.seconds())
        self.clock.advance(seconds)
        self.duties.run_once(self.clock.seconds())
        return self.duties.problems()


@pytest.fixture
def pair(tmp_path):
    return Pair(tmp_path)


def test_a_roster_that_cannot_be_saved_is_a_problem_until_it_is_copied(pair, tmp_path):
    obstacle = pair.worker.path / "roster.json.new"
    obstacle.mkdir()
    late = join(pair.server, tmp_path / "late", "admin", "late")
    (problem,) = pair.problems_after(Duty.grace)
    assert problem.startswith("gpu1 cannot copy the roster from host1 (cannot write")
    obstacle.rmdir()
    assert pair.problems_after(1) == []
    assert late.machine.key in pair.worker.roster().members


def test_a_machine_that_reaches_no_server_for_long_has_a_problem(pair):
    pair.is_up = False
    assert pair.problems_after(2 * Duty.grace) == []
    assert "gets the roster from no server" in pair.problems_after(MAX_ISOLATION_SECONDS)[0]
    pair.is_up = True
    assert pair.problems_after(1) == []


def test_a_roster_is_dropped_if_a_recovery_becomes_known_while_it_is_on_its_way(pair, tmp_path):
    late = join(pair.server, tmp_path / "late", "admin", "late")
    pair.during_request = lambda: Generations(pair.worker.path).adopt(structs.replace(Generation(), number=1))
    pair.duties.run_once(0)
    assert Generations(pair.worker.path).highest().number == 1
    assert late.machine.key not in pair.worker.roster().members


def test_a_machine_stops_when_it_copies_its_own_revocation(pair):
    registrar.Registrar(pair.server).remove("gpu1")
    pair.upkeep.check()
    pair.problems_after(1)
    with pytest.raises(Removed):
        pair.upkeep.check()


def test_a_failed_renewal_is_an_error_but_prevents_a_start_only_after_the_expiry(pair):
    def refuse(folder, workers):
        raise Unavailable("no server")

    duty = RenewCertificates(pair.server, renew=refuse)
    machine = pair.server.machine
    duty.run_once(machine.renew_at - 1)
    with pytest.raises(Unavailable):
        duty.run_once(machine.renew_at)
    assert duty.prepare_start(machine.renew_at) == ""
    assert "no server" in duty.prepare_start(machine.expires)
