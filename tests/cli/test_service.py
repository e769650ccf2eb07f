"""The systemd unit of `dida service`."""

import pytest
from click.testing import CliRunner

from dida.cli.service import service


@pytest.mark.parametrize(("place", "mounts"), [("/mnt/backups", ["/mnt/backups"]), ("s3://bucket/backups", [])])
def test_the_unit_waits_for_the_backup_directory(tmp_path, monkeypatch, place, mounts):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dida.toml").write_text(f'data = "data"\n[backup]\nto = "{place}"\n')
    lines = CliRunner().invoke(service, catch_exceptions=False).output.splitlines()
    assert f"RequiresMountsFor={' '.join([str(tmp_path), str(tmp_path / 'data'), *mounts])}" in lines
    assert "TimeoutStopSec=infinity" in lines, "systemd must not cut a drain short"


@pytest.mark.parametrize(("setting", "is_mentioned"), [("", True), ("reload = false", False)])
def test_it_says_that_the_service_would_reload_saved_files(tmp_path, monkeypatch, setting, is_mentioned):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dida.toml").write_text(f'data = "data"\n[app]\nmodules = ["shop"]\n{setting}\n')
    result = CliRunner().invoke(service, catch_exceptions=False)
    assert ("set reload = false" in result.stderr) == is_mentioned
    assert all(line.startswith("# ") for line in result.stderr.splitlines())


def test_the_warning_about_a_memory_only_system_is_a_comment_in_the_unit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dida.toml").write_text("")
    warnings = CliRunner().invoke(service, catch_exceptions=False).stderr
    assert "# dida: this system is memory-only" in warnings
