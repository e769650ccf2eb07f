"""What `dida status` says about the ledger's format."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dida.cli import nodes as commands
from dida.cli import overview


def scheduler(number, **fields):
    node = {"id": f"sc{number}", "role": "scheduler", "url": f"http://host{number}:2000", "state": "silent"}
    return node | ({"state": "ready", "ready": True, "pid": 1, "format": 5, **fields} if fields else {})


def status(monkeypatch, nodes, *words):
    monkeypatch.setattr(overview, "overview", lambda d, nodes: {})
    monkeypatch.setattr(commands, "system", lambda url, search: nullcontext(SimpleNamespace(status=lambda: nodes)))
    return CliRunner().invoke(commands.status, words, catch_exceptions=False).output


def test_the_leader_says_which_format_is_in_use(monkeypatch):
    nodes = [scheduler(1, leading=False, format_in_use=4), scheduler(2, leading=True, format_in_use=5)]
    text = status(monkeypatch, nodes)
    assert text.endswith("\n  ledger format 5\n")
    assert "in use" not in text


@pytest.mark.parametrize("leading", [True, False], ids=["leader", "standby of an older leader"])
def test_the_nodes_that_hold_the_format_back_are_named(monkeypatch, leading):
    nodes = [scheduler(1, leading=leading, format_in_use=4, format_held_by=["sc3", "w9"]), scheduler(3)]
    assert "ledger format 4; format 5 waits until these are upgraded or removed: sc3 on host3, w9\n" in status(
        monkeypatch, nodes
    )
    assert json.loads(status(monkeypatch, nodes, "-o", "json"))["nodes"][0]["format_held_by"] == ["sc3", "w9"]
