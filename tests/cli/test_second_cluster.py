"""Neither a checkout nor a cloned machine starts a rival of a running cluster."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from dida.blobs.store import prepare
from dida.cli.output import CONSOLE
from dida.errors import DidaError, Unreachable, UserError
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import MachineFolder
from dida.process.clock import utc
from dida.protocols.wire.cluster import ClusterSettings, Ports
from dida.protocols.wire.messages import Error, Ok
from dida.supervisor import founding
from dida.supervisor import pcs_process as supervisor
from dida.supervisor.member import Member
from dida.supervisor.settings import settings
from dida.supervisor.store_owner import Claim
from tests.support.buckets import FakeS3


@pytest.fixture
def first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = MachineFolder(tmp_path / "first")
    registrar.found(folder, "host1", ClusterSettings(("host1", "host2"), Ports(), 600), 1, utc())
    return folder


@pytest.fixture(params=["directory", "bucket"])
def store(request, tmp_path, monkeypatch):
    if request.param == "directory":
        yield str(tmp_path / "blobs")
        return
    with FakeS3() as s3:
        s3.listen()
        for name, value in s3.variables.items():
            monkeypatch.setenv(name, value)
        yield "s3://blobs/shop"


def check_founding(store, servers=""):
    Path("dida.toml").write_text(f'blobs = "{store}"\n[cluster]\n{servers}')
    Member(Path(".dida"), settings({}), {"host": "localhost"}, CONSOLE)


def test_a_checkout_founds_no_cluster_on_the_store_of_another(first, store, capsys):
    check_founding(store)
    prepare(store)  # as a one-machine project does
    check_founding(store)
    Claim(first, store).run_once(0)
    with pytest.raises(UserError, match=r"host1, host2.*dida join.*dida recover"):
        check_founding(store)
    check_founding(store, 'servers = ["localhost"]')
    assert "belongs to the cluster of host1, host2" in capsys.readouterr().err


def test_an_empty_mount_point_is_not_claimed(first):
    Path("mount").mkdir()
    with pytest.raises(DidaError):
        Claim(first, "mount").run_once(0)
    assert not list(Path("mount").iterdir())


def test_a_clone_whose_name_means_loopback_asks_the_other_servers(first, monkeypatch):
    replies = [Ok((), {"running": False}), Error("unknown-verb", ("probe",)), Ok((), {"running": True})]

    def connect(address, *rest):
        if address.host == "host1":
            raise Unreachable("connection refused")
        return SimpleNamespace(ask=lambda *args: replies.pop(0), close=lambda: None)

    monkeypatch.setattr(supervisor, "Connection", connect)
    monkeypatch.setattr(founding, "address_of", {"host1": "127.0.1.1"}.get)
    supervisor.refuse_copy(first.machine, first)
    supervisor.refuse_copy(first.machine, first)
    with pytest.raises(UserError, match="is a copy of the server host1"):
        supervisor.refuse_copy(first.machine, first)
