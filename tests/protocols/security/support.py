"""What the tests of TLS and tokens share."""

from datetime import timedelta

from dida.machine.cluster import registrar
from dida.machine.cluster.folder import Machine, MachineFolder
from dida.machine.cluster.registrar import Registrar
from dida.process.clock import utc
from dida.protocols.security import authority
from dida.protocols.wire.cluster import ClusterSettings, Ports

SETTINGS = ClusterSettings(("host1", "host2"), Ports(), 60, {"worker-nodes": 1})


def request_of(server, path, role, name):
    return registrar.join_request(registrar.make_key(path), Registrar(server).invite(role, utc() + HOUR), name, 1)


def join(server, path, role, name):
    enrolment = Registrar(server).admit(request_of(server, path, role, name), utc())
    (path / "ca.pem").write_bytes((server.path / "ca.pem").read_bytes())
    machine = Machine(name, role, enrolment.settings, authority.key_hash(registrar.make_key(path).public_key()))
    (folder := MachineFolder(path)).store(machine, enrolment, 1, 0)
    return folder


HOUR = timedelta(hours=1)
