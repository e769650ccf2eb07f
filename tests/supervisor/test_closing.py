"""Which projects are closed to other accounts, and what that does to their blob directory."""

import stat
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from dida.blobs.store import prepare
from dida.errors import UserError
from dida.machine.project.access import access_rules, access_warnings
from dida.supervisor import closing
from tests.supervisor import support

project, reporter = support.project, support.reporter

APP = '[app]\nmodules = ["tasks"]\n'


@pytest.mark.parametrize(
    ("text", "rules", "warning"),
    [
        ("", "{}", ""),
        (APP, "{}", ""),
        (APP + "[access]", "{}", ""),
        ("[access]\nadmin = 'root'\nviewer = ['root', '*', 7]", '{"*":"viewer","0":"admin","7":"viewer"}', ""),
        ("[access]\nrunner = ['no-such-account']", "{}", "no account 'no-such-account'"),
        ("tls = true\n" + APP, "", ""),
        ("tls = true\n[access]\nrunner = ['*']", "", "no effect with TLS"),
        (APP + "[gateway]\ninsecure-network = true", "", ""),
    ],
)
def test_the_rules_follow_the_settings(project, text, rules, warning):
    assert access_rules(project(text)) == rules
    assert [warning in each for each in access_warnings(project(text))] == [True] * bool(warning)


def test_a_flag_that_replaces_the_application_opens_nothing(project):
    assert access_rules(project(APP, operators=".")) == "{}"


def test_a_system_that_cannot_tell_stays_open_and_says_so(project, reporter, monkeypatch):
    monkeypatch.setattr(closing, "can_identify_accounts", lambda: False)
    assert closing.enforceable_rules(project(APP), reporter) is None
    assert "open to every local account" in reporter.said[0]


@pytest.mark.parametrize(
    ("text", "before", "after", "said"),
    [
        (APP, None, 0o700, []),
        ("tls = true\n" + APP, 0o2775, 0o2770, ["note"]),
        (APP, 0o750, 0o750, []),
        ("", 0o755, 0o750, ["note"]),
        ("blobs = 'data/blobs'\n" + APP, 0o755, 0o755, ["warning"]),
        ("blobs = 'data/blobs'\n" + APP, None, 0o750, []),
    ],
)
def test_others_lose_the_projects_own_blob_directory(project, reporter, tmp_path, text, before, after, said):
    blobs = tmp_path / "data/blobs"
    if before:
        blobs.mkdir(parents=True)
        blobs.chmod(before)
    closing.close_blobs(project("data = 'data'\n" + text), tmp_path, reporter)
    assert stat.S_IMODE(blobs.stat().st_mode) == after
    assert [line.partition(":")[0] for line in reporter.said] == said


def test_a_scheduler_or_a_recovery_creates_a_blob_directory_closed_to_others(tmp_path):
    """That is how a cluster gets its directory. Its parents, and a directory that exists, are left open."""
    for place in (tmp_path / "new/blobs", tmp_path / "new"):
        prepare(str(place))
    assert [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("new/blobs", "new")] == [0o750, 0o755]


def test_insecure_network_counts_in_the_table_of_a_reserved_worker(project):
    assert access_rules(project(APP + "[workers.gpu]\nqueues = ['gpu']\ninsecure-network = true")) == ""


@pytest.mark.parametrize(("user", "owner", "warns"), [(0, 54321, True), (0, 0, False), (54322, 54321, False)])
def test_root_is_warned_before_it_starts_the_system_of_another_account(reporter, monkeypatch, user, owner, warns):
    monkeypatch.setattr(closing.os, "geteuid", lambda: user)
    folder = Mock(**{"stat.return_value.st_uid": owner})
    closing.warn_of_root(folder, reporter)
    assert ["chown -R 54321" in line for line in reporter.said] == [True] * warns


@pytest.mark.parametrize(
    ("platform", "table", "is_refused"),
    [("linux", "[access]", True), ("linux", "[access]\nadmin = ['*']", False), ("darwin", "[access]", False)],
)
def test_a_written_table_that_cannot_be_enforced_is_refused(
    project, reporter, monkeypatch, platform, table, is_refused
):
    written = project(table)
    monkeypatch.setattr(closing, "can_identify_accounts", lambda: False)
    monkeypatch.setattr("sys.platform", platform)
    with pytest.raises(UserError, match="AF_NETLINK") if is_refused else nullcontext():
        assert closing.enforceable_rules(written, reporter) is None
