"""Finding and retrying failures by cause, with and without an archive."""

import json
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from dida.client.sync import failure_groups
from dida.protocols.wire.runs import ListRuns
from tools.harness.clusters import StorageCluster
from tools.harness.nodes import NodeProcess, free_port, until

OPERATORS = """
import dida

@dida.operator
def pay(ctx: dida.Context, text: str) -> None:
    if not ctx.state.get("fixed", bool, default=False):
        raise (KeyError if text == "key" else ValueError)(text)

@dida.operator(expected=KeyError)
def book(ctx: dida.Context, text: str) -> None:
    pay(ctx, text)
"""


@pytest.fixture(params=[("--data", "sc1"), ()], ids=["archive", "memory"])
def url(request, tmp_path):
    (tmp_path / "operators").mkdir()
    (tmp_path / "operators/mine.py").write_text(OPERATORS)
    with ExitStack() as stack:

        def start(*words):
            port = free_port()
            node = NodeProcess(*words, "--url", f"127.0.0.1:{port}", folder=tmp_path, port=port)
            stack.callback(node.end)
            node.wait_ready()
            return f"127.0.0.1:{port}"

        storage = StorageCluster(tmp_path, 1, "--membership", "majority", disks=True)
        stack.callback(storage.end)
        scheduler = start("dida-scheduler", "--id", "sc1", *request.param, *storage.members)
        start("dida-worker", "--id", "w1", "--scheduler", scheduler)
        yield scheduler


def test_only_the_runs_of_one_cause_are_retried(url):
    def command(*words):
        done = CliRunner().invoke(main.get_command(None, words[0]), [*words[1:], "--url", url], catch_exceptions=False)
        return done.stdout

    def listed(name):
        return json.loads(command(name, "--since", "1h", "-o", "json"))[name]

    with dida.connect(url, deadline=60) as d:
        until("the worker has registered", d.workers)
        for text, durable in (("key", True), ("plain", False), ("\x1b[2J", True)):
            d.options(durable=durable).submit("pay", text).outcome()
        common, rare = listed("failures")
        assert (common["type"], common["function"], common["count"]) == ("ValueError", "mine.py:pay", 2)
        assert "ValueError: \\x1b[2J" in command("failures")

        d.state.set("fixed", True)
        command("retry", "--failed", "--cause", common["cause"][:4])
        assert listed("failures") == [rare]
        assert [(it["operator"], it["runs"], it["failures"]) for it in listed("operators")] == [("pay", 3, 1)]
        assert command("operators", "--since", "1h").splitlines()[1].split()[:3] == ["pay", "3", "1"]

        d.state.set("fixed", False)
        refused = [d.options(durable=durable).submit("book", "key") for durable in (True, False)]
        assert all(run.outcome().shown["expected"] for run in refused)
        assert listed("failures") == [rare]
        assert "KeyError in mine.py:pay (2 expected)" in command("failures", "--expected")
        assert "failed (expected)" in command("show", refused[0].id)
        d.state.set("fixed", True)
        command("retry", "--failed")
        assert [(run.phase, run.expected) for run in d.runs(operator="book").runs] == [("failed", True)] * 2
        command("retry", "--failed", "--expected")
        assert [(run.phase, run.expected) for run in d.runs(operator="book").runs] == [("done", None)] * 2


def test_a_period_selects_failures_by_when_they_happened(url):
    """A run that was submitted last week and failed last night is among last night's failures."""

    def counts(**period):
        groups = failure_groups(d, ListRuns(**period))["failures"]
        return sum(group["count"] for group in groups), len(d.runs(ListRuns(cause=cause, **period)).runs)

    with dida.connect(url, deadline=60) as d:
        until("the worker has registered", d.workers)
        run = d.options(durable=True, delay=0.2).submit("pay", "key")
        run.outcome()
        (listed,) = d.runs().runs
        cause, between = listed["cause"], listed["start"] + 0.1
        assert counts(since=between) == (1, 1)
        assert counts(until=between) == (0, 0)
        assert counts(since=between + 3600) == (0, 0)
        assert counts(until=between + 3600) == (1, 1)
        assert not d.runs(ListRuns(since=between)).runs
