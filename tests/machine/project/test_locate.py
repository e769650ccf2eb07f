"""The ways in which programs, commands and adapters differ when they look for their system."""

import json
import shutil
from pathlib import Path

import pytest

from dida.errors import UserError
from dida.machine.project.files import StateFolder
from dida.machine.project.locate import locate, project_near


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / ".dida").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("DIDA_URL", "DIDA_TLS"):
        monkeypatch.delenv(name, raising=False)


def test_nothing_falls_back_to_the_profile_in_a_project(tmp_path):
    profile = tmp_path / "profile.toml"
    profile.write_text('url = "other:1"')
    assert locate([], None, profile=profile).urls == []


def test_the_environment_comes_before_the_own_system_unless_the_caller_says_otherwise(tmp_path, monkeypatch):
    (tmp_path / ".dida/system.json").write_text('{"urls": ["own:1"], "tls": "/tls/me.pem"}')
    monkeypatch.setenv("DIDA_URL", "other:1")
    monkeypatch.setenv("DIDA_TLS", "/tls")
    assert locate([], None).urls == ["other:1"]
    assert locate([], None, url_variable=False).urls == ["own:1"]
    assert locate([], None, tmp_path).tls == "/tls"
    assert locate([], None, tmp_path, own_certificate=True).tls == "/tls/me.pem"


def test_an_adapter_prefers_the_project_that_has_run_to_a_deployed_copy(tmp_path):
    (tmp_path / "copy").mkdir()
    (tmp_path / "copy/dida.toml").touch()
    assert project_near(str(tmp_path / "copy")) == tmp_path


@pytest.mark.parametrize("name", ["system.json", "cluster/machine.json"])
def test_another_account_needs_only_the_url_in_a_project_whose_files_it_may_not_read(tmp_path, monkeypatch, name):
    def deny(path):
        raise PermissionError(13, "Permission denied", str(path))

    (tmp_path / ".dida" / name).parent.mkdir(exist_ok=True)
    monkeypatch.setattr(Path, "read_bytes", deny)
    assert locate(["own:1"], None, tmp_path, own_certificate=True).urls == ["own:1"]
    with pytest.raises(UserError, match=f"{name} .*set DIDA_URL"):
        locate([], None, tmp_path)


@pytest.mark.parametrize("record", ["system", "addresses", "local_system"])
def test_a_copy_of_a_running_project_does_not_find_the_originals_system(tmp_path, record):
    original, profile = tmp_path / "shop", tmp_path / "profile.toml"
    file = getattr(StateFolder.of_project(original), record)
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps({"urls": ["own:1"], "project": str(original)}))
    (original / "dida.toml").write_text("[cluster]")
    profile.write_text('url = "production:1"')
    copy = shutil.copytree(original, tmp_path / "copy")
    assert locate([], None, copy, profile=profile).urls == []

    (tmp_path / "link").symlink_to(original)
    assert locate([], None, tmp_path / "link").urls == ["own:1"]
    assert locate([], None, original.rename(tmp_path / "moved")).urls == ["own:1"]
