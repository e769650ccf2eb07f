"""Who gets what root creates, and what symbolic links cannot change about that."""

import errno
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from dida.base.ownership import Owner, make_directory, make_empty_file, open_file, owner_of, staging_directory
from dida.protocols.security.files import replace_file
from dida.storage.disk.copying import copy_file, move_tree

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

ROOT, ACCOUNT = Owner(0, 0), Owner(54321, 54322)


@pytest.fixture
def home(tmp_path):
    make_directory(tmp_path / "home", owner=ACCOUNT)
    (tmp_path / "secret").write_text("secret")
    return tmp_path / "home"


def link(path, target):
    path.symlink_to(target)
    os.lchown(path, *ACCOUNT)
    return path


def test_only_new_entries_get_the_owner_of_their_directory(home):
    (home / "old").touch()
    make_directory(home / "a/b", parents=True)
    for name in ("old", "a/b/new"):
        make_empty_file(home / name)
    assert [owner_of(home / name) for name in ("old", "a", "a/b", "a/b/new")] == [ROOT, ACCOUNT, ACCOUNT, ACCOUNT]


def test_the_owner_of_a_shared_directory_gets_nothing(home):
    home.chmod(0o1777)
    make_empty_file(home / "new")
    assert owner_of(home / "new") == ROOT


def test_a_replacement_keeps_the_owner(home, tmp_path):
    os.chown(tmp_path / "secret", *ACCOUNT)
    replace_file(tmp_path / "secret", b"new")
    with staging_directory(home) as staging:
        assert owner_of(staging) == owner_of(tmp_path / "secret") == ACCOUNT


def test_a_move_to_another_disk_keeps_the_owner(home, tmp_path, monkeypatch):
    make_directory(home / "s1")
    make_empty_file(home / "s1/log")
    monkeypatch.setattr(os, "rename", Mock(side_effect=OSError(errno.EXDEV, "another disk")))
    move_tree(home / "s1", tmp_path / "s1", ACCOUNT)
    assert owner_of(tmp_path / "s1/log") == ACCOUNT


def test_only_a_link_of_root_leads_to_a_directory_for_the_account(home, tmp_path):
    (tmp_path / "own").symlink_to(tmp_path)
    make_directory(tmp_path / "own/given", owner=ACCOUNT)
    make_directory(link(home / "up", "..") / "kept", owner=ACCOUNT)
    assert (owner_of(tmp_path / "given"), owner_of(tmp_path / "kept")) == (ACCOUNT, ROOT)


def test_the_link_of_an_account_reaches_only_its_own_files(home, tmp_path):
    make_empty_file(home / "own")
    (home / "own").write_text("old")
    make_empty_file(link(home / "a", "own"))
    assert (home / "own").read_text() == ""
    with pytest.raises(PermissionError):
        make_empty_file(link(home / "b", "../secret"))
    with pytest.raises(FileNotFoundError):
        make_empty_file(link(home / "c", "../missing"))
    for source in (home / "b", link(home / "up", "..") / "secret"):
        with pytest.raises(PermissionError):
            copy_file(source, home / "copy", 0o600)
    assert (tmp_path / "secret").read_text() == "secret"


def test_the_link_of_an_account_reaches_any_log_in_its_own_directories(home):
    make_directory(home / "disk")
    (home / "disk/old").touch()
    for name in ("old", "new"):
        make_empty_file(link(home / name, f"disk/{name}"))
    assert (owner_of(home / "disk/old"), owner_of(home / "disk/new")) == (ROOT, ACCOUNT)


@pytest.mark.parametrize("capability", ["dac_override", "fowner"])
def test_a_restricted_root_keeps_what_it_could_not_use_otherwise(home, capability):
    home.chmod(0o777)
    code = "from dida.base.ownership import *; make_directory('d', 0o700); make_empty_file('f', 0o600)"
    restricted = ["setpriv", f"--bounding-set=-{capability}", f"--inh-caps=-{capability}"]
    subprocess.run([*restricted, sys.executable, "-c", code], cwd=home, check=True)
    assert owner_of(home / "d") == owner_of(home / "f") == ROOT


def test_root_reopens_a_log_that_it_gave_away_in_a_shared_directory(tmp_path, monkeypatch):
    """With fs.protected_regular, Linux refuses O_CREAT on another account's file there, even to root."""
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(os, "open", Mock(wraps=os.open))
    for _ in range(2):
        os.close(open_file(tmp_path / "log", os.O_WRONLY | os.O_CREAT, owner=ACCOUNT))
    assert not os.open.call_args.args[1] & os.O_CREAT
