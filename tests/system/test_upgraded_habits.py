"""A stored workflow of release 0.13.0 keeps its rules after an upgrade, and a new run does not."""

import shutil
from contextlib import closing

import pytest

import dida
from dida.protocols.wire.live import LEDGER_FORMAT
from tests.support.releases import REFUSED_COMMIT, Nodes, install_package
from tools.harness.nodes import ROOT, until

pytestmark = [pytest.mark.system, pytest.mark.long]


def is_waiting(run):
    assert "reason" not in run.status()
    return run.published("waits", default=False)


def finish(run):
    run.signal("go")
    before, after = run.value(60)
    assert after == before
    return after


def test_a_workflow_in_mid_history_finishes_with_its_mistakes_and_values(tmp_path, tmp_path_factory, monkeypatch):
    older = install_package(REFUSED_COMMIT, tmp_path_factory.mktemp("older"))
    (tmp_path / "operators").mkdir()
    shutil.copy(ROOT / "tests/support/upgrade/habits.py", tmp_path / "operators")

    with closing(Nodes(tmp_path)) as nodes:
        monkeypatch.setenv("DIDA_URL", nodes.url("sc1"))  # for the task that sends

        def start(tree):
            storage = nodes.storage(1, tree, "--data data").wait_ready()
            return storage, nodes.scheduler("sc1", tree).wait_ready(), nodes.worker("w1", tree)

        older_nodes = start(older)
        with dida.connect() as d:
            runs = [d.options(durable=True).submit("habits") for _ in range(2)]
            for run in runs:
                run.signal("version", "1.10")
            until("the workflows wait", lambda: all(map(is_waiting, runs)), 60)
            as_before = finish(runs[0])
        for node in reversed(older_nodes):
            node.end()

        _, scheduler, _ = start(ROOT)
        until("the format has risen", lambda: scheduler.status().get("format_in_use") == LEDGER_FORMAT, 90)
        with dida.connect() as d:
            assert finish(d.find(runs[1].id)) == as_before
            assert "never awaits notify(" in d.options(durable=True).submit("habits").outcome(60).reason
