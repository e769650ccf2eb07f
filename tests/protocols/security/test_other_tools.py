"""Certificates made by the openssl program."""

import shutil
import subprocess

import pytest

import dida
from dida.errors import DidaError, UserError
from dida.process.clock import utc
from dida.protocols.security.authority import cluster_of, create, issue, issued_in, renew
from dida.protocols.security.client import Access
from dida.protocols.security.credentials import Credentials
from dida.protocols.security.identity import Identity
from tools.harness.nodes import NodeProcess, free_port, until

pytestmark = [pytest.mark.system, pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")]
CA = "basicConstraints=critical,CA:TRUE"


def openssl(folder, line):
    subprocess.run(["openssl", *line.split()], cwd=folder, check=True, capture_output=True)


def make(folder, name, *extensions, by=None, key="rsa:2048", days=90):
    line = f"req -x509 -config /dev/null -newkey {key} -nodes -subj /CN={name} -days {days}"
    line += "".join(f" -addext {each}" for each in extensions) + (f" -CA {by}.pem -CAkey {by}.key" if by else "")
    openssl(folder, f"{line} -keyout {name}.key -out {name}.pem")


def names(kind, id):
    return f"subjectAltName=URI:spiffe://example/{id},URI:dida://prod/{kind}/{id},IP:127.0.0.1"


def bundle(folder, name, *parts):
    (folder / f"{name}.pem").write_text("".join((folder / f"{each}.pem").read_text() for each in parts))


@pytest.mark.parametrize("key", ["rsa:2048", "ed25519"])
def test_issuing_with_an_intermediate_from_another_tool(tmp_path, key):
    make(tmp_path, "root", CA, "subjectAltName=URI:spiffe://example", key=key)
    make(tmp_path, "ca", CA, "subjectKeyIdentifier=0102", by="root", key=key, days=5)
    bundle(tmp_path, "ca", "root", "ca")
    shutil.copy(tmp_path / "root.key", tmp_path / "root-key.pem")
    issue(tmp_path, Identity(cluster_of(tmp_path), "storage", "s1"), utc())
    openssl(tmp_path, "verify -CAfile root.pem -untrusted s1.pem s1.pem")
    assert [each.file.stem for each in issued_in(tmp_path)] == ["ca", "ca", "root", "s1"]
    assert Credentials(tmp_path, "s1").identity.cluster == "dida"
    assert (Credentials(tmp_path, "s1").ends - utc()).days == 4


def test_unusable_keys_are_explained(tmp_path):
    make(tmp_path, "ca", CA, key="ed25519")
    make(tmp_path, "s1", names("storage", "s1"), by="ca", key="rsa:512")
    with pytest.raises(UserError, match="key too small"):
        Credentials(tmp_path, "s1")
    make(tmp_path, "s1", names("storage", "s1"), by="ca", key="ed25519")
    (tmp_path / "s1.key").replace(tmp_path / "ca.key")
    with pytest.raises(UserError, match="not the key of any certificate"):
        renew(tmp_path, "s1", utc())
    openssl(tmp_path, "pkey -in ca.key -aes128 -passout pass:secret -out s1.key")
    for load in (lambda: Credentials(tmp_path, "s1"), lambda: Access.given(tmp_path / "s1.pem")):
        with pytest.raises(UserError, match="is encrypted"):
            load()


def test_nodes_accept_intermediates_and_rotate_their_ca(tmp_path, request):
    make(tmp_path, "root", CA)
    make(tmp_path, "middle", CA, by="root")
    for kind, id in (("storage", "s1"), ("http", "g1"), ("runner", "alice"), ("runner", "bob")):
        make(tmp_path, id, names(kind, id), by="middle")
    for id in ("s1", "g1", "alice"):
        bundle(tmp_path, id, id, "middle")
    bundle(tmp_path, "ca", "root")
    storage, gateway = (f"http://127.0.0.1:{free_port()}" for _ in range(2))

    def start(line):
        node = NodeProcess(*line.split(), "--tls", str(tmp_path), folder=tmp_path)
        request.addfinalizer(node.end)
        until("the node listens", lambda: "starting on" in node.output)

    def write(who, url=storage):
        with dida.connect(url, tls=tmp_path / f"{who}.pem") as client:
            return client.storage.write("key", who)

    start(f"dida-storage --id s1 --replica 1 --url {storage}")
    start(f"dida-http --id g1 --url {gateway} --storage 1=s1@{storage}")
    assert write("alice") and write("alice", gateway)
    assert cluster_of(tmp_path) == "prod"
    for trusted in (("root", "middle"), ("middle", "root"), ("middle",)):
        bundle(tmp_path, "ca", *trusted)
        assert write("bob")

    create(tmp_path / "new", "prod", utc())
    bundle(tmp_path, "ca", "ca", "new/ca")
    shutil.copy(tmp_path / "new/ca.key", tmp_path)
    for id in ("alice", "s1"):
        renew(tmp_path, id, utc())
        assert write("alice") and write("bob")
    bundle(tmp_path, "ca", "new/ca")
    assert write("alice")
    with pytest.raises(DidaError):
        write("bob")
