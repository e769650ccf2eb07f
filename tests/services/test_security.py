"""The options that protect a node's ports."""

from unittest.mock import Mock

import pytest

from dida.protocols import tls
from dida.protocols.security import credentials
from dida.services import node, puppetmaster, security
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
