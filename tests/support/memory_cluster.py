"""A cluster without processes: real directories and keys, and the code of a PCS that answers from memory."""

import shutil
from datetime import timedelta
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from dida.base.permissions import Permission
from dida.errors import FORBIDDEN, Unreachable
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import Machine, MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.pcs.backups import BackupPort
from dida.machine.pcs.cluster import ClusterPort
from dida.machine.project.config import Project
from dida.process.clock import utc
from dida.protocols.security.authority import key_hash
from dida.protocols.wire.backups import ExchangeGeneration, Secrets, Setup
from dida.protocols.wire.cluster import ClusterSettings, LeaveCluster, Ports, RemoveMember, ShowRoster, UnlistServer
from dida.protocols.wire.messages import Error, Ok, Ping, System
from dida.supervisor.recovery import identity, steps
from dida.supervisor.recovery.settings import Target

SERVERS = ("a", "b", "c")
WORKER = "w"


class MemoryCluster:
    """Three servers and a worker machine, each with a project in `root`."""

    def __init__(self, root):
        self.root = root
        self.reachable = set(SERVERS)
        self.called = set()
        first = self.folder("a")
        registrar.found(first, "a", ClusterSettings(SERVERS, Ports(), 3600, {"worker-nodes": 1}), 1, utc())
        self.late_key = self._join("laptop", "viewer").machine.key
        """The key of a client that every recovery forgets, as if it had joined after the backup."""
        joined = [self._join("b", "server"), self._join("c", "server"), self._join(WORKER, "worker")]
        for folder in joined:
            folder.update_roster(first.roster().merged)

    def folder(self, name):
        return MachineFolder(self.root / name / ".dida/cluster")

    def _join(self, name, role):
        server = registrar.Registrar(self.folder("a"))
        folder = self.folder(name)
        key = registrar.make_key(folder.path)
        token = server.invite(role, utc() + timedelta(hours=1))
        enrolment = server.admit(registrar.join_request(key, token, name, 1), utc())
        (folder.path / "ca.pem").write_text(server.certificate)
        folder.store(
            Machine(name, role, enrolment.settings, key_hash(key.public_key())), enrolment, 1, utc().timestamp()
        )
        return folder

    def recover(self, name):
        """Give a server the keys and the generation of a recovery, and return the latter."""
        folder = self.folder(name)
        settings = folder.machine.settings
        heard = Generations(folder.path).highest()
        setup = Setup("shop", "", {}, (folder.path / "ca.pem").read_text(), settings, heard)
        members = {key: member for key, member in folder.roster().members.items() if key != self.late_key}
        roster = msgspec.structs.replace(folder.roster(), members=members)
        secrets = Secrets((folder.path / "ca.key").read_text(), roster)
        target = Target(Project(worker_nodes=1), self.root / name / "data", "", "", name, settings, {}, ())
        staging = folder.path.with_name("staging")
        staging.mkdir(exist_ok=True)
        generation = steps._next_generation(target, setup.system, [heard], [setup])
        identity.create(staging, target.data, target, setup, secrets, generation)
        shutil.rmtree(folder.path)
        (staging / "cluster").rename(folder.path)
        return Generations(folder.path).own()

    def peers_of(self, name):
        """Return the servers as that machine reaches them."""
        machine = self.folder(name).machine
        kind = "pcs" if machine.role == "server" else "machine"
        visit = SimpleNamespace(key=machine.key, identity=SimpleNamespace(kind=kind))
        return SimpleNamespace(ask=lambda address, request, timeout: self.answer(address.host, request, visit))

    def answer(self, name, request, visit):
        self.called.add(name)
        if name not in self.reachable:
            raise Unreachable(f"cannot connect to {name}")
        folder = self.folder(name)
        if request.permission is not Permission.NONE and visit.key in folder.roster().revoked():
            return Error(FORBIDDEN, ("this machine has been removed",), {"removed": True})
        if isinstance(request, ExchangeGeneration):
            return BackupPort(folder.path.parent).exchange(request.mine)
        port = ClusterPort(Clock(), folder.path)
        match request:
            case Ping() | System():
                return Ok((), {"servers": msgspec.to_builtins(port.servers)})
            case ShowRoster():
                return port.roster(request.digest, visit, request.servers)
            case UnlistServer():
                return reply_of(port.unlist(request.name))
            case RemoveMember():
                return reply_of(port.remove(request.name))
            case LeaveCluster():
                return reply_of(port.leave(visit))
        raise AssertionError(f"unexpected request: {request}")


def reply_of(coroutine):
    results = []
    Deferred.fromCoroutine(coroutine).addBoth(results.append)
    [reply] = results
    if isinstance(reply, Failure):
        reply.raiseException()
    return Ok(reply.words, msgspec.to_builtins(reply.object))
