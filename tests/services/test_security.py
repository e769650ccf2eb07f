"""The options that protect a node's ports."""

from unittest.mock import Mock

import pytest

from dida.protocols import tls
from dida.protocols.security import credentials
from dida.services import security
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
