"""Certificates: made, issued, renewed, read; what each says, and who is refused."""

from __future__ import annotations

import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dida.base.permissions import Permission
from dida.errors import UserError
from dida.protocols.security.authority import cluster_of, create, issue, issued_in, look, renew
from dida.protocols.security.credentials import Credentials, why_not
from dida.protocols.security.identity import KINDS, Identity

NOW = datetime(2026, 1, 1, tzinfo=UTC)
S1 = Identity("tea", "storage", "s1")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    create(tmp_path / "tls", "tea", NOW)
    return tmp_path / "tls"


def test_what_is_issued(folder: Path) -> None:
    """The identity, the hosts, the end; keys that only their owner reads."""
    path = issue(folder, S1, NOW, ("machine7", "10.0.0.7"), days=30)
    found = look(path)
    assert (found.identity, found.hosts, found.ends) == (S1, ("machine7", "10.0.0.7"), NOW + timedelta(days=30))
    assert stat.S_IMODE((folder / "s1.key").stat().st_mode) == 0o600
    assert stat.S_IMODE((folder / "ca.key").stat().st_mode) == 0o600
    assert cluster_of(folder) == "tea"
    assert [each.file.name for each in issued_in(folder)] == ["ca.pem", "s1.pem"]


def test_a_renewed_certificate_is_used_at_once(folder: Path) -> None:
    issue(folder, S1, NOW, ("machine7",), days=30)
    credentials = Credentials(folder, "s1")
    before = credentials.server()
    assert credentials.server() is before
    renew(folder, "s1", NOW, days=60)
    assert credentials.server() is not before
    assert credentials.ends == NOW + timedelta(days=60)
    assert look(folder / "s1.pem").hosts == ("machine7",)


@pytest.mark.parametrize("first", ["pem", "key"])
def test_files_that_come_one_after_the_other(folder: Path, tmp_path: Path, first: str) -> None:
    """Until both are there the old pair is used, whichever comes first."""
    issue(folder, S1, NOW, days=30)
    credentials = Credentials(folder, "s1")
    create(tmp_path / "new", "tea", NOW)
    issue(tmp_path / "new", S1, NOW, days=60)
    for kind in (first, {"pem": "key", "key": "pem"}[first]):
        assert credentials.ends == NOW + timedelta(days=30)
        assert credentials.client("localhost", lambda why: None) is not None
        (folder / f"s1.{kind}").write_bytes((tmp_path / "new" / f"s1.{kind}").read_bytes())
    assert credentials.ends == NOW + timedelta(days=60)
    assert credentials.problem == ""


def test_a_wrong_file_changes_nothing(folder: Path) -> None:
    """A node goes on with the certificate that it has."""
    issue(folder, S1, NOW)
    credentials = Credentials(folder, "s1")
    (folder / "s1.pem").write_text("half of a certif")
    assert credentials.identity == S1


@pytest.mark.parametrize(
    ("id", "host", "cluster", "why"),
    [
        (S1, "localhost", "tea", ""),
        (S1, "127.0.0.1", "tea", ""),
        (S1, "machine7", "tea", "no certificate for machine7: issue one with --host machine7"),
        (S1, "10.0.0.7", "tea", "no certificate for 10.0.0.7"),
        (S1, "localhost", "coffee", "belongs to cluster tea, not coffee"),
        (Identity("tea", "admin", "alice"), "localhost", "tea", "which is not a node"),
    ],
)
def test_who_is_a_node_at_a_host(folder: Path, id: Identity, host: str, cluster: str, why: str) -> None:
    from dida.protocols.security.authority import load

    certificate = load(issue(folder, id, NOW))
    found = why_not(certificate, host, cluster)
    assert why in found
    assert bool(found) == bool(why)


@pytest.mark.parametrize(
    ("do", "text"),
    [
        (lambda folder: create(folder, "tea", NOW), "has an authority already"),
        (lambda folder: issue(folder / "nowhere", S1, NOW), "see dida ca"),
        (lambda folder: issue(folder, Identity("tea", "storage", "../s1"), NOW), "no certificate can have the id"),
        (lambda folder: issue(folder, S1, NOW, ("teehäuschen",)), "invalid host"),
        (lambda folder: issue(folder, Identity("tea", "runner", ""), NOW), "no certificate can have the id ''"),
        (lambda folder: issue(folder, Identity("tea", "runner", "x" * 300), NOW), "no certificate can have the id"),
        (lambda folder: [issue(folder, Identity("tea", kind, "s1"), NOW) for kind in ("storage", "viewer")], "another"),
        (lambda folder: renew(folder, "ca", NOW), "states no DIDA identity"),
        (lambda folder: Credentials(folder, "s9"), "cannot read"),
        (lambda folder: cluster_of(folder / "nowhere"), "dida ca init"),
    ],
)
def test_mistakes(folder: Path, do: object, text: str) -> None:
    with pytest.raises(UserError, match=text):
        do(folder)  # type: ignore[operator]


def test_the_key_of_another(folder: Path) -> None:
    issue(folder, S1, NOW)
    issue(folder, Identity("tea", "storage", "s2"), NOW)
    (folder / "s1.key").write_bytes((folder / "s2.key").read_bytes())
    with pytest.raises(UserError, match=r"s1\.key is not the key of s1"):
        Credentials(folder, "s1")


@pytest.mark.parametrize("id", [S1, Identity("a/b c", "viewer", "Zoë/1")])
def test_an_identity_is_a_uri(id: Identity) -> None:
    assert Identity.parse(str(id)) == id


@pytest.mark.parametrize(
    "text", ["", "dida://tea", "dida://tea/king/s1", "http://tea/storage/s1", "dida:///storage/s1"]
)
def test_what_is_no_identity(text: str) -> None:
    with pytest.raises(UserError):
        Identity.parse(text)


def test_what_each_kind_may_do() -> None:
    """Nodes read, write and speak as nodes; who starts nodes may do all; people what their certificate says."""
    may = {kind: {str(each) for each in granted} for kind, granted in KINDS.items()}
    assert may["storage"] == {"none", "viewer", "runner", "node"}
    assert may["pcs"] == {str(each) for each in Permission}
    assert may["admin"] == {"none", "viewer", "runner", "admin"}
    assert may["runner"] == {"none", "viewer", "runner"}
    assert may["viewer"] == {"none", "viewer"}
