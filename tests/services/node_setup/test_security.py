"""The options that protect a node's ports."""

import os
from unittest.mock import Mock

import pytest
from twisted.internet.task import Clock

from dida.base.permissions import ACCESS
from dida.protocols.access import accounts, socket_owners
from dida.protocols.access.protection import gate_of
from dida.protocols.connections import tls
from dida.protocols.security import credentials
from dida.protocols.wire.history import PullHistory
from dida.protocols.wire.messages import Write
from dida.services import node, puppetmaster
from dida.services.node_setup import security
from dida.services.puppetmaster import Options


@pytest.mark.parametrize(("given", "is_ignored"), [("", False), ("puppetmaster.pem", False), ("alice.pem", True)])
def test_a_certificate_that_a_node_does_not_use_gets_a_warning(given, is_ignored, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(security.TLS, "")
    monkeypatch.setattr(tls, "use", Mock())
    monkeypatch.setattr(credentials, "Credentials", Mock())
    (tmp_path / given).touch()
    options = Options()
    options["tls"] = str(tmp_path / given)

    security.protect(options, "puppetmaster", options.warn)
    credentials.Credentials.assert_called_once_with(tmp_path, "puppetmaster")
    assert ("uses puppetmaster.pem" in capsys.readouterr().err) == is_ignored


def test_a_node_that_starts_with_a_clients_certificate_prints_the_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(security.TLS, "")
    monkeypatch.setattr(tls, "use", Mock())
    monkeypatch.setattr(credentials, "Credentials", Mock())
    (tmp_path / "alice.pem").touch()
    options = node.NodeOptions()
    options.update(id="w1", tls=str(tmp_path / "alice.pem"))

    node.default_reactor(Mock(), options)
    assert "uses w1.pem and its rights, not alice.pem" in capsys.readouterr().err


def test_a_console_that_starts_with_a_clients_certificate_prints_the_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(security.TLS, "")
    monkeypatch.setattr(tls, "use", Mock())
    monkeypatch.setattr(credentials, "Credentials", Mock())
    (tmp_path / "alice.pem").touch()
    options = Options()
    options.parseOptions(["--tls", "alice.pem"])

    puppetmaster.makeService(options, Mock())
    assert "uses puppetmaster.pem and its rights, not alice.pem" in capsys.readouterr().err


def protected(*words):
    """Apply a node's options, and return the gate of its ports."""
    options = node.NodeOptions()
    options.parseOptions(["--id=s1", "--url=localhost:1", *words])
    node.default_reactor(Mock(), options)
    return gate_of(Clock())


def visit_of(gate, uid):
    gate._peer_uid = lambda connection: uid
    return gate.enter(Mock())


@pytest.fixture
def can_identify(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(accounts, "socket_owners", Mock())
    monkeypatch.setattr(socket_owners, "can_identify_accounts", probe := Mock(return_value=True))
    return probe


def test_a_daemon_admits_only_its_own_account_and_root_and_names_the_option(can_identify):
    gate = protected()
    assert visit_of(gate, 0) is None and visit_of(gate, os.geteuid()) is None
    assert "--access runner=54321" in visit_of(gate, 54321).refusal(Write("k", "v")).words[0]
    assert "--access node=54321" in visit_of(gate, 54321).refusal(PullHistory("a")).words[0]
    assert "wait for the reply" in visit_of(gate, None).refusal(Write("k", "v")).words[0]


def test_the_option_gives_an_account_its_highest_role(can_identify):
    gate = protected("--access=runner=54321", "--access=viewer=54321,54322", "--access=node=54323")
    assert [visit_of(gate, uid).refusal(Write("k", "v")) is None for uid in (54321, 54322)] == [True, False]
    assert visit_of(gate, 54323) is None


@pytest.mark.parametrize("text", ["runner", "runner=", "owner=root", "none=root", "runner=no-such-account"])
def test_an_invalid_role_or_account_is_refused(can_identify, text):
    with pytest.raises(SystemExit, match="--access"):
        protected(f"--access={text}")


def test_a_node_of_dida_up_keeps_the_projects_rules(can_identify):
    os.environ[ACCESS] = '{"54321": "viewer"}'
    assert "under [access]" in visit_of(protected(), 54321).refusal(Write("k", "v")).words[0]
    os.environ[ACCESS] = ""
    assert protected() is None


def test_a_daemon_that_cannot_tell_accounts_serves_and_logs_that(can_identify, monkeypatch):
    can_identify.return_value = False
    monkeypatch.setattr(security, "_log", log := Mock())
    assert protected() is None
    security.warn_if_insecure()
    assert "open to every local account" in str(log.warn.call_args)


def test_the_option_is_refused_where_accounts_are_not_checked(can_identify):
    with pytest.raises(SystemExit, match="--access would have no effect"):
        protected("--access=runner=54321", "--insecure-network")
