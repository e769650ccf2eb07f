"""Every key of `dida.toml` that a release has accepted keeps its meaning.

`settings/` has a file for each release since the first with a `dida.toml`. Never edit one to make a test pass.
"""

import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from dida.client.admin.declared import Declared
from dida.machine.project.config import Project, load
from dida.supervisor.founding import settings_of
from dida.supervisor.node_options import ROLES, node_options

RELEASED = sorted(Path(__file__).with_name("settings").glob("*.toml"))


@pytest.fixture(params=[(file, mark) for file in RELEASED for mark in "-_"], ids=lambda it: it[0].stem + it[1])
def released(request, tmp_path):
    """Return a release's table, and the project that is read from it. Its keys have hyphens, or underscores."""
    file, mark = request.param
    text = re.sub(r"(?m)^[a-z-]+ =", lambda key: key[0].replace("-", mark), file.read_text())
    (tmp_path / "dida.toml").write_text(text)
    return tomllib.loads(file.read_text()), load(tmp_path / "dida.toml", Project)


def listed(value):
    return value if isinstance(value, list) else [value]


def test_system_settings_keep_their_values(released):
    table, project = released
    read = msgspec.json.decode(msgspec.json.encode(project))
    for key, value in table.items():
        if key in ("access", "backup") or not isinstance(value, dict):
            assert read[key] == value
    for key, value in table.get("app", {}).items():
        if key == "labels":
            assert read["app"][key] == {label: listed(modules) for label, modules in value.items()}
        elif key == "defaults":  # it has had no effect since 0.14.0
            assert key not in read["app"]
        else:
            assert listed(read["app"][key]) == listed(value)
    if "cluster" in table:
        cluster = settings_of(project)
        assert (list(cluster.servers), cluster.lifetime) == (table["cluster"]["servers"], 30 * 86_400)
        assert msgspec.json.decode(msgspec.json.encode(cluster.defaults)) == cluster.defaults


def test_node_options_reach_their_nodes(released):
    table, project = released
    expected = [
        f"{role}.{key}" if value is True else f"{role}.{key}={value}"
        for name, role in ROLES.items()
        for key, values in table[name].items()
        for value in listed(values)
    ]
    assert sorted(node_options(project, "dida.toml")) == sorted(expected)


def test_queues_and_schedules_are_declared(released):
    table, project = released
    declared = Declared(project)
    for kind, found in (("queues", declared.queues), ("schedules", declared.schedules)):
        for name, settings in table[kind].items():
            for key, value in settings.items():
                if key == "task":
                    assert list(found[name]["operators"]) == [value]
                    continue
                is_list_in_text = key == "operators" and isinstance(value, str)
                assert found[name][key.replace("-", "_")] == (value.split() if is_list_in_text else value)


def test_reserved_workers_keep_their_options(released):
    table, project = released
    assert msgspec.json.decode(msgspec.json.encode(project.workers)) == table.get("workers", {})
