"""What `dida deploy` says about the workflows that stay on other code."""

from contextlib import nullcontext
from types import SimpleNamespace

from click.testing import CliRunner

from dida.cli.main import main
from dida.client.results import DeploymentInfo


def test_each_group_of_staying_workflows_gets_a_command_that_moves_it(monkeypatch, tmp_path):
    """The workers' own code has no version that `--version` could name."""
    now = DeploymentInfo({"version": "7f3a", "files": 1, "other_flows": {"": 2, "9c1b": 1}})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dida.cli.deploy.system", lambda url: nullcontext(SimpleNamespace(rollback=lambda: now)))
    monkeypatch.setattr("dida.client.admin.declared.declared_schedules", lambda client: [])
    done = CliRunner().invoke(main, ["deploy", "--rollback"], catch_exceptions=False)
    own, deployed = (line for line in done.stderr.splitlines() if "to move them" in line)
    assert own.startswith("2 open workflows stay on the workers' own code") and own.endswith("dida upgrade --all")
    assert deployed == "1 open workflow stays on 9c1b: to move them, run dida upgrade --version 9c1b"
