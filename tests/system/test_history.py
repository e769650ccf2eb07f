"""The history of runs on real nodes. DIDA_TEST_ARCHIVED sets the number of runs in the archive."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, closing, suppress

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

import dida
from dida.cli.main import main
from dida.errors import NoSuchRun, Unavailable
from dida.process.clock import time_of_day
from dida.protocols.wire.history import DELETED
from dida.protocols.wire.records import short_id
from dida.scheduler.archive.history import MAX_CALLS, Archive
from dida.scheduler.archive.trends import load_buckets
from dida.scheduler.executions.archived import term
from dida.scheduler.executions.trends import Trends
from tools.harness.clusters import StorageCluster
from tools.harness.history import failure, fill, order
from tools.harness.netcat import object_of
from tools.harness.nodes import NodeProcess, environment, free_port, until

ARCHIVED = int(os.environ.get("DIDA_TEST_ARCHIVED", "3000"))
OPERATORS = """
import dida

@dida.operator
def pay(ctx: dida.Context, text: str) -> str:
    if text == "bad" and not ctx.state.get("fixed", bool, default=False):
        raise ValueError("declined")
    return "x" * 10_000 if text == "long" else text

@dida.flow
async def buy(flow: dida.Flow, text: str) -> str:
    flow.tag(stage="paying")
    return await flow.call(pay, text)

@dida.operator(atomic=True)
def note(text: str) -> str:
    return text

@dida.flow
async def notes(flow: dida.Flow) -> None:
    await flow.call(note, "x")

@dida.flow
async def holds(flow: dida.Flow) -> None:
    await flow.options(queue="slow").call(pay, "x")
    await flow.signal("go")

@dida.flow
async def spread(flow: dida.Flow, count: int) -> None:
    for _ in range(count):
        await flow.options(queue="slow").call(pay, "x")
"""


class System:
    """A storage node, a worker, and two schedulers that keep few runs in memory."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.nodes = folder, stack, {}
        (folder / "operators").mkdir()
        (folder / "operators/mine.py").write_text(OPERATORS)
        self.ports = {id: free_port() for id in ("sc1", "sc2", "w1", "http")}
        self.storage = StorageCluster(folder, 1, "--membership", "majority", disks=True)
        stack.callback(self.storage.end)
        self.start("sc1")
        until("sc1 leads", lambda: self.nodes["sc1"].status().get("leading"))

    def start(self, id):
        words = ["dida-worker", *(f"--scheduler=127.0.0.1:{self.ports[each]}" for each in ("sc1", "sc2"))]
        if id.startswith("sc"):
            words = ["dida-scheduler", "--failover", "--keep-runs=3", "--data", id, *self.storage.members]
        words += ["--id", id, "--url", f"127.0.0.1:{self.ports[id]}"]
        self.nodes[id] = NodeProcess(*words, folder=self.folder, port=self.ports[id])
        self.stack.callback(self.nodes[id].end)
        self.nodes[id].wait_ready()

    def connect(self):
        self.start("sc2")
        self.start("w1")
        d = self.stack.enter_context(dida.connect(f"127.0.0.1:{self.ports['sc1']}", deadline=60))
        until("the worker has registered", d.workers)
        return d

    def has_copied(self, id, source):
        with suppress(Unavailable):  # it has no archive yet
            fields = json.dumps({"cursors": Archive(self.folder / id, 0, 0).cursors()})
            return not object_of(self.nodes[source].ask(f"pull-history other {fields}"))["entries"]

    def replace(self, id, successor):
        self.nodes[id].kill()
        shutil.rmtree(self.folder / id)
        until("the standby leads", lambda: self.nodes[successor].status().get("leading"), 40)
        self.start(id)

    def over_http(self, path):
        """Start a gateway, and return its response."""
        port, scheduler = self.ports["http"], f"127.0.0.1:{self.ports['sc2']}"
        words = ("dida-http", "--id", "h1", "--url", f"127.0.0.1:{port}", "--scheduler", scheduler)
        self.stack.callback(NodeProcess(*words, folder=self.folder, port=port).end)

        def get():
            with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}{path}") as response:
                return json.load(response)

        return until("the gateway answers", get)

    def dida(self, *words):
        command = [sys.executable, "-m", "dida.cli.main", *words, "--url", f"127.0.0.1:{self.ports['sc2']}"]
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, text=True)
        return done.stdout + done.stderr


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def ids(d, **filters):
    return [each.run for each in d.runs(**filters).runs]


def test_live_and_archived_runs_are_one_list(tmp_path, stack):
    d = (system := System(tmp_path, stack)).connect()
    tagged = d.options(tags={"customer": "7"})
    durable = tagged.options(durable=True)
    runs = [tagged.submit("pay", "long"), tagged.options(key="k").submit("buy", "tea"), durable.submit("pay", "bad")]
    long, flow, bad = (run.outcome().id for run in runs)
    waiting = durable.options(delay="1d").submit("pay", "later").id
    assert ids(d, tags={"customer": "7"}) == [waiting, bad, flow, long]

    d.state.set("fixed", True)
    d.find(bad).retry().value()
    assert (ids(d, state="failed"), ids(d, state="done")) == ([], [bad, flow, long])

    d.state.set("fixed", False)
    old, *_ = [d.submit("pay", "bad").outcome().id for _ in range(5)]
    for _ in range(35):
        d.options(durable=True).call("pay", "filler")
    until("the flow has left the ledger", lambda: d.runs(key="k").runs[0].archived)
    everything, page = [], {"next": ""}
    while "next" in page:
        everything += (page := d.runs(limit=7, start=page["next"])).runs
    assert [each.run for each in everything] == ids(d)
    assert len(everything) == 44

    shown = system.dida("show", flow)
    assert "└─ pay  done" in shown
    assert "customer=7, stage=paying" in shown
    assert "[cut from 10,000 characters]" in system.dida("show", long, "-o", "json")
    assert "only the beginning" in (said := system.dida("show", long, "-o", "value"))
    assert "xxx" not in said
    with pytest.raises(NoSuchRun, match="only the beginning"):
        d.find(long).value()
    assert "too old to retry" in system.dida("retry", old)
    assert "too old to retry and are left out" in system.dida("retry", "--failed", "--dry-run")
    assert system.dida("runs", "--key", "k", "--since", "2020-01-01", "-o", "value").split() == [flow]
    assert system.dida("runs", "--until", "2020-01-01", "-o", "value") == ""

    until("the standby has what has left the ledger", lambda: system.has_copied("sc2", "sc1"))
    assert "expected a filter" in system.dida("runs", "delete")
    said, warning = system.dida("runs", "delete", "--tag", "customer=7").splitlines()
    assert (f"still open stay, such as {waiting}" in warning, said) == (True, "deleted 3 runs")
    with pytest.raises(NoSuchRun, match="it was deleted"):
        d.find(flow).status()
    assert not any(
        b"stage" in file.read_bytes() and flow.encode() in file.read_bytes()
        for file in (tmp_path / "sc1").glob("history*wal")
    )
    last = d.options(durable=True, tags={"last": "one"}).submit("pay", "x").outcome().id
    system.replace("sc1", "sc2")
    assert ids(d, tags={"customer": "7"}) == [waiting]
    assert ids(d, tags={"last": "one"}) == [last]
    assert not [each for each in d.runs(operator="pay").runs if "parent" in each]
    assert d.delete_runs(all=True) == 41
    assert ids(d) == [waiting]


@pytest.mark.release
def test_the_charts_survive_a_failover_and_a_restart(tmp_path, stack):
    system = System(tmp_path, stack)
    d = system.connect()
    d.set_queue("slow")
    d.pause_queue("slow")
    d.options(queue="slow").submit("pay", "x")
    assert d.options(queue="slow", delay="1h").submit("pay", "x").status().stage == "scheduled"
    d.call("pay", "x")
    d.options(durable=True).submit("pay", "bad").outcome()
    (worker,) = d.workers()
    assert worker.threads == {"used": 0, "free": 32}
    assert worker.memory > 2**20

    def is_complete(trend):
        finished, failed = (sum(filter(None, trend[name])) for name in ("finished", "failed"))
        return (finished, failed, {*trend["queues"].get("slow", ())}) == (2, 1, {None, 1})

    def is_saved():
        with suppress(sqlite3.Error), closing(sqlite3.connect(tmp_path / "sc2/history.sqlite")) as db:
            trends = Trends("test")
            trends.merge(load_buckets(db), time_of_day())
            return is_complete(trends.report("week", time_of_day()))

    until("the standby has a copy", lambda: system.has_copied("sc2", "sc1") and is_saved())
    for id in ("sc1", "sc2"):
        system.nodes[id].kill()
    system.start("sc2")
    until("the standby leads", lambda: system.nodes["sc2"].status().get("leading"), 40)
    assert is_complete(system.over_http("/v1/stats?range=week")["trend"])


def test_runs_go_on_with_a_damaged_archive_and_are_archived_later(tmp_path, stack):
    fill(tmp_path / "sc1", "sc1", 1)
    (file := tmp_path / "sc1/history.sqlite").write_text("no database" * 1000)
    d = (system := System(tmp_path, stack)).connect()
    run = d.options(durable=True).submit("pay", "x").outcome().id
    assert ids(d) == [run]
    assert "history.sqlite" in d.runs()["warning"]
    assert any("not archived" in note for note in system.nodes["sc1"].status()["notes"])
    assert "sc1 cannot write its history" in d.health().reasons
    file.unlink()
    until("it has a new archive", lambda: "warning" not in d.runs())
    assert "sc1 cannot write its history" not in d.health().reasons
    assert Archive(file.parent, 0, 0).get(run).id == run


@pytest.mark.release
@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)")
def test_a_run_is_found_by_its_tag_after_the_leaders_machine_was_replaced(tmp_path, stack):
    from playwright.sync_api import expect

    from tools.harness.chromium import chromium

    fill(tmp_path / "sc1", "sc1", ARCHIVED)
    d = (system := System(tmp_path, stack)).connect()
    (run,) = ids(d, tags={"order": "123"})
    until("the standby has a copy", lambda: system.has_copied("sc2", "sc1"), 60 + ARCHIVED / 2000)
    system.replace("sc1", "sc2")
    assert system.dida("runs", "--tag", "order=123", "--since", "30d", "-o", "value").split() == [run]

    port = system.ports["http"]
    assert [each["run"] for each in system.over_http("/v1/runs?tag=order=123&tag=region=eu")["runs"]] == [run]
    with chromium() as browser:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{port}/runs")
        page.get_by_label("Tags").fill("order=123")
        expect(page.get_by_text("1 of ")).to_be_visible(timeout=30_000)
        page.locator(f'a[href$="{run}"]').click()
        expect(page.get_by_text("This run is archived")).to_be_visible(timeout=30_000)
        expect(page.get_by_role("link", name="region=eu")).to_be_visible()
        expect(page.get_by_role("alert")).to_have_count(0)


@pytest.mark.release
@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)")
def test_the_dashboard_shows_a_failure_that_only_the_archive_has(tmp_path, stack):
    from playwright.sync_api import expect

    from tools.harness.chromium import chromium

    fill(tmp_path / "sc1", "sc1", 1)
    with closing(Archive(tmp_path / "sc1", 30 * 86_400, 2**31)) as archive:
        archive.put([run := failure(7, time_of_day() - 3600)])
    (system := System(tmp_path, stack)).connect()
    assert system.over_http(f"/v1/runs/{run.id}")["archived"]
    with chromium() as browser:
        page = browser.new_page(base_url=f"http://127.0.0.1:{system.ports['http']}")
        page.goto("/")
        page.locator("[data-key='Recent failures']").get_by_role("link", name=run.id).wait_for()
        page.get_by_role("link", name="Failures", exact=True).click()
        page.get_by_role("button", name="Retry all").click()
        page.get_by_text("1 archived or compensated run cannot be retried").wait_for()
        page.get_by_role("link", name=run.id).click()
        page.get_by_text("This run is archived").wait_for()
        expect(page.get_by_role("alert")).to_contain_text("ValueError: 7")
        expect(page.get_by_role("button", name="Retry", exact=True)).to_have_count(0)


def test_the_calls_of_a_flow_are_archived_although_the_ledger_is_full(tmp_path, stack):
    """A full ledger drops a successful call at once."""
    d = System(tmp_path, stack).connect()
    for _ in range(35):
        d.options(durable=True).call("pay", "filler")
    d.set_queue("slow", concurrency=5)
    (flow := d.submit("spread", 3)).value()
    assert [each.get("parent") for each in d.runs(queue="slow").runs] == [flow.id] * 3
    (flow := d.submit("notes")).value()
    assert [each.get("parent") for each in d.runs(operator="note").runs] == [flow.id]


def test_archived_and_recent_runs_are_deleted_by_their_ids(tmp_path, stack):
    fill(tmp_path / "sc1", "sc1", 3)
    d = (system := System(tmp_path, stack)).connect()
    d.set_queue("slow", concurrency=5)
    *old, kept = ids(d)
    plain, flow = d.submit("pay", "x").outcome().id, d.submit("spread", 2).outcome().id
    held = d.submit("holds")
    until("its call has ended", lambda: held.children().counts.get("done"))
    call = held.children().children[0]["run"]
    assert "is a call of the open flow" in system.dida("runs", "delete", plain, call)
    assert "r0-absent" in system.dida("runs", "delete", plain, "r0-absent")
    assert system.dida("runs", "delete", old[0], short_id(old[1]), plain, flow) == "deleted 4 runs\n"
    assert d.delete_runs(plain) == 0, "a request whose reply was lost is sent again"
    assert (ids(d), ids(d, queue="slow")) == ([held.id, kept], [call])
    until("the standby has a copy", lambda: system.has_copied("sc2", "sc1"))
    system.replace("sc1", "sc2")
    assert ids(d) == [held.id, kept]
    with pytest.raises(NoSuchRun):
        d.find(plain).status()
    assert system.dida("runs", "delete", "--since", "10000d").startswith("deleted 1 run\n")


def test_deleting_all_takes_large_flows_and_the_calls_of_expired_flows(tmp_path, stack):
    fill(tmp_path / "sc1", "sc1", 0)
    now = time_of_day()
    flow, archive = order(0, now), Archive(tmp_path / "sc1", 0, 0)
    calls = [order(n, now, flow.id) for n in range(1, MAX_CALLS + 500)]
    inner = [order(-n, now, each.id) for n, each in enumerate(calls[::100], 1)]
    archive.put([flow, *calls, *inner, order(10**6, now, "r0-expired")])
    archive.close()
    d = System(tmp_path, stack).connect()
    assert d.delete_runs(all=True) == 1
    assert ids(d, operator="ship") == []


def test_searches_warn_and_deletions_wait_until_the_archive_is_copied(tmp_path, stack):
    def change_a_row(terms):
        with closing(sqlite3.connect(tmp_path / "sc2/history.sqlite")) as db, db:
            db.execute(f"UPDATE runs SET terms = {terms} WHERE number = 2000")

    fill(tmp_path / "sc2", "sc2", 3000)
    change_a_row("'?' || terms")  # the copy cannot get past it
    d = (system := System(tmp_path, stack)).connect()
    until("the copy has begun", lambda: ids(d, tags={"order": "1"}))
    assert "not finished copying" in d.runs().warning
    assert "not finished copying" in system.dida("runs")
    assert "not finished copying" in system.over_http("/v1/runs")["warning"]
    assert any("not finished copying" in note for note in system.nodes["sc1"].status()["notes"])
    assert "error unavailable" in system.nodes["sc1"].ask('delete-runs {"tags": {"order": "2999"}}')
    change_a_row("substr(terms, 2)")
    until("the copy is complete", lambda: not d.runs().warning)
    assert d.delete_runs(tags={"order": "2999"}) == 1


def test_a_restored_archive_copies_what_has_happened_since_its_backup(tmp_path, stack):
    def offline(*words):
        return CliRunner().invoke(main, [*map(str, words)]).output

    fill(tmp_path / "sc1", "sc1", 3)
    d = (system := System(tmp_path, stack)).connect()
    folder, file = tmp_path / "sc1", tmp_path / "history.backup"
    assert "saved 3 archived runs of sc1" in offline("backup", folder, file)
    assert "exists" in offline("backup", folder, file)
    assert "in use" in offline("restore", file, folder)
    deleted, *kept = ids(d)
    d.delete_runs(deleted)
    newer = d.submit("pay", "x").outcome().id
    assert ids(d) == [newer, *kept]
    until("the standby has a copy", lambda: system.has_copied("sc2", "sc1"))

    system.nodes["sc1"].kill()
    assert "move it away" in offline("restore", file, folder)
    shutil.rmtree(folder)
    assert "3 archived runs" in offline("restore", file, folder)
    archive = Archive(folder, 0, 0)
    assert [archive.get(run).ending for run in (deleted, *kept)] == [0, 0, 0]
    system.start("sc1")
    until("it has the later changes", lambda: archive.get(newer) and archive.get(deleted).ending == DELETED)


def test_a_key_finds_and_deletes_every_run_that_has_had_it(tmp_path, stack):
    fill(tmp_path / "sc1", "sc1", 0)
    old, archive = order(1, time_of_day() - 7 * 86_400), Archive(tmp_path / "sc1", 0, 0)
    archive.put([replace(old, terms=[*old.terms, term("key", "k")])])
    archive.close()
    d = System(tmp_path, stack).connect()
    (new := d.options(key="k", durable=True).submit("pay", "x")).result()
    assert ([run.run for run in d.runs(key="k").runs], d.find(key="k").id) == ([new.id, old.id], new.id)
    assert (d.delete_runs(key="k"), ids(d)) == (2, [])
