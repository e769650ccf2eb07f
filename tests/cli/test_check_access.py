"""`dida check` tells a project that it is open to other accounts."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.protocols.wire.deployments import Manifest


@pytest.mark.parametrize(
    ("config", "can_identify", "note"),
    [
        ("", True, ""),
        ("[access]", True, ""),
        ("", False, "cannot tell which account"),
        ("[access]", False, "cannot be enforced"),
        ("tls = true", True, ""),
        ("[gateway]\ninsecure-network = true", True, "open to anyone who can connect"),
    ],
)
def test_only_an_open_project_gets_a_note(tmp_path, monkeypatch, config, can_identify, note):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DIDA_INSECURE_NETWORK", "")
    monkeypatch.setattr("dida.cli.check._imported", lambda *arguments, **options: Manifest())
    monkeypatch.setattr("dida.protocols.access.socket_owners.can_identify_accounts", lambda: can_identify)
    (tmp_path / "dida.toml").write_text(config)
    result = CliRunner().invoke(main, ["check"])
    said = " ".join(result.output.split())
    assert result.exit_code == 0, said
    assert note in said and ("DIDA is open" in said or "AF_NETLINK" in said) == bool(note)
