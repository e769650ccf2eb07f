"""Queues, schedules, retry and a standby as users meet them: `dida up --tls`, the CLI, the clients and HTTP."""

import asyncio
import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from tests.system.support.protected_gateway import System
from tests.system.support.up import dida as run_dida
from tools.harness.nodes import ROOT, until
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.system, pytest.mark.skipif(SECURED, reason="these have their own certificates")]

CONFIG = """
scheduler-nodes = 2
worker-nodes = 1
[scheduler]
max-backlog = 100
[queues.mail]
rate = "6000/m"
per-key = 1
[schedules.yearly]
cron = "0 3 1 1 *"
timezone = "Asia/Tokyo"
input = {year = 1}
operators = ["echo"]
queue = "mail"
"""
OPERATORS = """
from pathlib import Path
import dida

@dida.operator
def echo(text: str) -> str:
    return text

@dida.operator
def count(ctx: dida.Context, path: str) -> str:
    ctx.state.update(path, int, lambda n: n + 1, default=0)
    return path

@dida.operator
def read(path: str) -> str:
    return Path(path).read_text()

@dida.operator
def count_and_read(ctx: dida.Context, path: str) -> str:
    count(ctx, path + "-other" * Path(path + "-diverge").exists())
    return read(path)

@dida.flow
async def approve(flow: dida.Flow, size: int) -> list[int]:
    await flow.map(echo, map(str, range(size)), concurrency=50)
    return [await flow.signal("go", int) for _ in range(4)]

@dida.flow
async def fickle(flow: dida.Flow, path: str) -> None:
    await flow.call(echo, Path(path).read_text())
    await flow.call(read, path + "-missing")

@dida.flow
async def outer(flow: dida.Flow, size: int) -> None:
    await flow.call(approve, size)
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("durable")
    (folder / "dida.toml").write_text(CONFIG)
    (folder / "operators").mkdir()
    (folder / "operators/mine.py").write_text(OPERATORS)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        found = System(folder, "--memory")
        patch.setenv("DIDA_TLS", str(folder / ".dida/tls/me.pem"))
        yield found
    code, text = run_dida(folder, "down", "--wait", "5")
    assert code == 0 and "waiting up to" not in text, "paused queues and idle flows must not hold up the shutdown"


def cli(line, *more, status=0, input=None):
    done = CliRunner().invoke(main, [*line.split(), *map(str, more)], input, catch_exceptions=False)
    assert done.exit_code == status, done.output
    return done.stderr if status else done.stdout.strip()


def data(line, *more):
    return json.loads(cli(line, *more, "-o", "json"))


def schedulers():
    """The leader, then the standby."""
    return sorted((n for n in data("status")["nodes"] if n["role"] == "scheduler"), key=lambda n: not n["leading"])


def test_up_applies_the_project(system):
    assert data("queue list")["queues"][1].items() >= {"name": "mail", "rate": 100, "per_key": 1}.items()
    assert cli("schedule list").count("-01-01T03:00:00+09:00") == 3
    assert [cli("status").count(word) for word in (" leader", " standby")] == [1, 1]


def test_queued_runs_say_what_they_wait_for(system):
    assert "100/m" in cli("queue set slow --rate 100/m")
    cli("queue pause slow")
    first, _ = cli("map - echo --queue slow --priority -1 --detach", input="a\nb\n").split()
    late = cli("run c echo --queue slow --delay 10m --detach")
    assert "queue slow, which is paused" in cli("show", first)
    assert "its delay" in cli("show", late)
    assert cli("runs --phase queued --queue slow").count("which is paused") == 2
    assert "still has runs" in cli("queue delete slow", status=2)
    assert data("queue purge slow")["purged"] == 3
    cli("queue resume slow")
    assert cli("retry", first) == "a"
    cli("queue delete slow")


def test_memory_only_storage_warns_once(system, caplog):
    assert cli("map - echo --durable", input="a\nb\nc\n") == "a\nb\nc"
    assert caplog.text.count("memory-only") == 1


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("run a echo --queue nope", "there is no queue nope"),
        ("run a echo --delay soon", "invalid delay 'soon'"),
        ("queue set q --rate 5/0s", "invalid rate '5/0s'"),
        ("queue set q --concurrency -1", "invalid concurrency '-1'"),
        ("queue set a/b", "invalid name 'a/b': use up to 100 letters"),
        ("schedule set s a echo --cron x", "invalid cron expression 'x'"),
        ("schedule set s a echo --every 1h --timezone Mars", "unknown time zone 'Mars'"),
        ("schedule pause nope", "there is no schedule nope"),
        ("retry r1 --dry-run", "needs --failed or --redo"),
    ],
)
def test_mistakes(system, line, message):
    assert message in cli(line, status=2)


def test_a_full_backlog_loses_nothing(system):
    cli("queue pause default")
    runs = cli("map - echo --detach", input="a\n" * 100).split()
    assert "the backlog is full" in cli("run a echo --durable --timeout 1", status=3)
    cli("queue resume default")
    until("all are done", lambda: set(runs) <= set(cli("runs --phase done --limit 200 -o value").split()))


@pytest.mark.parametrize(("durable", "last", "count"), [(True, "count_and_read", 2), (False, "read", 1)])
def test_retry_repeats_no_update(system, tmp_path, durable, last, count):
    with dida.connect(system.gateway) as d:
        run = d.options(durable=durable).run(str(tmp_path / "f"), ["count", last])
        assert run.outcome().state == "failed"
        (tmp_path / "f").write_text("fixed")
        assert run.retry().value(20) == "fixed"
        assert d.state.get(str(tmp_path / "f"), int) == count


@pytest.mark.parametrize("flags", ["--durable", ""])
def test_retry_offers_fresh_without_a_matching_journal(system, tmp_path, flags):
    run = cli(f"run {flags}", tmp_path / "f", "count_and_read", status=1).split()[2]
    (tmp_path / "f").write_text("fixed")
    (tmp_path / "f-diverge").touch()
    assert "--fresh" in cli("retry", run, status=1 if flags else 2)
    assert cli("retry --fresh", run) == "fixed"


def test_bulk_retry_leaves_cancelled_runs_alone(system, tmp_path):
    cli("queue set bulk")
    cli("map - read --queue bulk", input=f"{tmp_path}/a\n{tmp_path}/b\n", status=1)
    cli("cancel", cli("run x echo --queue bulk --delay 1h --detach"))
    (tmp_path / "a").touch()
    assert len(data("retry --failed --queue bulk --dry-run")["runs"]) == 2
    assert "retried 2 of 2 runs, 1 failed" in cli("retry --failed --queue bulk --since 1h", status=1)
    assert sorted(run["phase"] for run in data("runs --queue bulk")["runs"]) == ["cancelled", "done", "failed"]


def test_signals_from_every_interface(system):
    run = cli("run 1 approve --detach")
    until("it waits", lambda: "for signal go" in cli("show", run))
    assert "invalid value for signal go" in cli(f"signal {run} go yes", status=2)
    cli(f"signal {run} go -1")
    post = f"POST /v1/runs/{run}/signals/go"
    assert system.ask(post, system.viewer, 0)[0] == 403
    for body, key in (({"value": 2}, "once"), ({"value": 2}, "once"), (3, "")):
        assert system.ask(post, system.runner, body, key=key)[0] == 200
    with dida.connect(system.gateway) as d:
        d.find(run).signal("go", 4)
        assert d.find(run).value(20) == [-1, 2, 3, 4]


def test_a_large_flow_is_shown_in_part(system):
    run = cli("run 60 outer --detach")
    until("the child flow waits", lambda: "\n     ├─ signal go  waiting" in cli("show", run))
    assert cli("show", run).endswith("31 more (61 in all: 60 done, 1 waiting)")
    get = f"GET /v1/runs/{data('show', run)['children'][0]['run']}/children?limit=40"
    first = json.loads(system.ask(get, system.viewer)[1])
    rest = json.loads(system.ask(f"{get}&cursor={first['cursor']}", system.viewer)[1])
    assert [child["number"] for child in first["children"] + rest["children"]] == list(range(61))


def test_waiting_ends_when_a_flow_is_parked(system, tmp_path, monkeypatch):
    monkeypatch.setattr("dida.client.requests.run_calls.STANDBY_LOOK", 0.5)
    (tmp_path / "f").write_text("one")
    run = cli("run", tmp_path / "f", "fickle", status=1).split()[2]
    (tmp_path / "f").write_text("two")
    assert "is parked: fickle diverged" in cli("retry", run, status=1)
    assert "\ndida_flows_parked 1.0" in system.ask("GET /metrics", system.viewer, at=schedulers()[0]["metrics"])[1]


def test_the_documented_metrics_exist(system):
    text = system.ask("GET /metrics", system.viewer, at=schedulers()[0]["metrics"])[1]
    names = re.findall(r"`(dida_\w+)`", (ROOT / "docs/reference/queues.md").read_text())
    assert names and all(f"\n{name}" in text for name in names)


def test_http_roles(system):
    def ask(line, body=None):
        return [system.ask(line, token, body)[0] for token in ("", system.viewer, system.runner, system.admin)]

    assert ask("GET /v1/queues") == ask("GET /v1/schedules") == [401, 200, 200, 200]
    schedule = {"every": "1h", "operators": ["echo"]}
    assert system.ask("PUT /v1/schedules/web", system.admin, schedule)[0] == 200  # so that it is not a runner's
    for line, body in (
        ("PUT /v1/queues/web", {"rate": "5/s"}),
        ("POST /v1/queues/web/pause", None),
        ("PUT /v1/schedules/web", schedule),
        ("POST /v1/schedules/web/run", None),
        ("DELETE /v1/schedules/web", None),
    ):
        assert ask(line, body) == [401, 403, 403, 200]
    assert ask("POST /v1/runs", {"input": "a", "operators": ["echo"], "queue": "web"}) == [401, 403, 201, 201]
    run, _ = json.loads(system.ask("GET /v1/runs?queue=web&phase=queued", system.viewer)[1])["runs"]
    assert ask("POST /v1/queues/web/purge") == [401, 403, 403, 200]
    assert ask(f"POST /v1/runs/{run['run']}/retry") == [401, 403, 200, 400]


def test_only_an_admin_deletes_runs(system):
    tls = str(system.folder / ".dida/tls")
    first, second = (cli("run a echo --tag erase=me --detach") for _ in range(2))
    for run in (first, second):
        cli("show", run, "--wait", "30")
    for url in (*(node["url"] for node in schedulers()), system.gateway):
        for token in (system.viewer, system.runner):
            with dida.connect(url, tls=tls, token=token) as d, pytest.raises(dida.errors.Forbidden):
                d.delete_runs(tags={"erase": "me"})
    for line in (f"DELETE /v1/runs/{first}", "DELETE /v1/runs?tag=erase=me"):
        assert [system.ask(line, token)[0] for token in ("", system.viewer, system.runner)] == [401, 403, 403]
        status, body = system.ask(line, system.admin)
        assert (status, json.loads(body)) == (200, {"deleted": 1})
    assert system.ask("DELETE /v1/runs/r0-absent", system.admin)[0] == 404
    for url in (*(node["url"] for node in schedulers()), system.gateway):
        with dida.connect(url, tls=tls, token=system.admin) as d:
            assert d.delete_runs(d.submit("echo", "a").outcome().id) == 1


def test_roles_hold_at_the_leader_the_standby_and_the_gateway(system):
    async def check(url, tls):
        async with await dida.aio.connect(url, tls=tls, token=system.runner) as d:
            with pytest.raises(dida.errors.Forbidden):
                await d.pause_queue("mail")
            async with await dida.aio.connect(url, tls=tls, token=system.admin) as admin:
                await admin.set_schedule("api", [1], "echo", every=timedelta(hours=1))
                await d.set_schedule("api:own", task="echo", every="1d")
                shown = [(each.every, each.by_runner) for each in await d.schedules("api")]
                assert shown == [(3600, None), (86_400, True)]
                with pytest.raises(dida.errors.Forbidden, match="belongs to an admin"):
                    await d.delete_schedule("api")
                await admin.delete_schedule("api")
            await d.delete_schedule("api:own")

    for url in (*(node["url"] for node in schedulers()), system.gateway):
        asyncio.run(check(url, str(system.folder / ".dida/tls")))


def test_all_clients_leave_a_paused_leader(system):
    pid = schedulers()[0]["pid"]
    os.kill(pid, signal.SIGSTOP)
    try:
        with ThreadPoolExecutor() as pool:
            http = pool.submit(system.ask, "PUT /v1/queues/later", system.admin, {})
            relayed = pool.submit(system.dida, "run", "a", "echo", "--url", system.gateway)
            assert cli("run a echo --durable") == "a"
            assert (http.result()[0], relayed.result()) == (200, "a\n")
    finally:
        os.kill(pid, signal.SIGCONT)
