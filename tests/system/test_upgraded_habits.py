"""A workflow of the previous release keeps its rules through a rolling upgrade, and a new run does not."""

import shutil
from contextlib import closing

import pytest

import dida
from dida.protocols.wire.live import LEDGER_FORMAT
from tests.support.releases import PREVIOUS_COMMIT, Nodes, install_package
from tools.harness.nodes import ROOT, until

pytestmark = [pytest.mark.system, pytest.mark.long]


def is_waiting(run):
    assert "reason" not in run.status()
    return run.published("waits", default=False)


def test_a_workflow_in_mid_history_finishes_with_its_mistakes_and_values(tmp_path, tmp_path_factory, monkeypatch):
    previous = install_package(PREVIOUS_COMMIT, tmp_path_factory.mktemp("previous"))
    (tmp_path / "operators").mkdir()
    shutil.copy(ROOT / "tests/support/upgrade/habits.py", tmp_path / "operators")

    with closing(Nodes(tmp_path)) as nodes:
        urls = f"{nodes.url('sc1')},{nodes.url('sc2')}"
        monkeypatch.setenv("DIDA_URL", urls)  # for the task that sends
        nodes.storage(1, previous).wait_ready()
        schedulers = {id: nodes.scheduler(id, previous).wait_ready() for id in ("sc1", "sc2")}
        worker = nodes.worker("w1", previous)
        with dida.connect(urls) as d:
            runs = [d.options(durable=True).submit("habits") for _ in range(3)]
            for run in runs:
                run.signal("version", "1.10")
            until("the workflows wait", lambda: all(map(is_waiting, runs)), 60)

            def finish(run):
                run.signal("go")
                before, after = run.value(60)
                assert after == before
                return after

            as_before = finish(runs[0])

            worker.end()
            nodes.worker("w1")
            assert finish(runs[1]) == as_before

            for id in schedulers:
                schedulers[id].end()
                schedulers[id] = nodes.scheduler(id).wait_ready()
            until(
                "the format has risen",
                lambda: any(each.status().get("format_in_use") == LEDGER_FORMAT for each in schedulers.values()),
                90,
            )
            assert finish(runs[2]) == as_before
            assert "never awaits notify(" in d.options(durable=True).submit("habits").outcome(60).reason
