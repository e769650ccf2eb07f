"""What `cancel`, `deploy`, `runs` and `retry` say about durable runs and flows."""

import json
import re
import shutil
from functools import partial

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from dida.cli.runs import selection
from tests.support import flows
from tests.support.apps import write
from tests.support.whole import Whole
from tests.system.support.up import dida as run_dida
from tools.harness.nodes import free_port, until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system

CODE = """
import os
import dida
from dida.functions.warnings import warn

@dida.operator(retries=1, backoff=0)
def fails_once(path: str) -> None:
    if not os.path.exists(path):
        os.mkdir(path)
        raise ConnectionError

@dida.operator
def fine() -> None: ...

@dida.operator
def broken() -> None:
    raise ValueError

@dida.flow
async def stubborn(flow: dida.Flow) -> None:
    try:
        await flow.signal("go", int)
    finally:
        await flow.signal("tidy", int)

@dida.flow
async def doomed(flow: dida.Flow) -> None:
    flow.on_failure(broken)
    await flow.call(broken)

@dida.operator
def refund(path: str) -> None:
    os.stat(path)

@dida.flow
async def paid(flow: dida.Flow, path: str) -> None:
    flow.on_failure(refund, path)
    await flow.signal("go", int)

@dida.flow
async def tidy(flow: dida.Flow) -> None:
    warn("it is untidy")
    try:
        await flow.call(broken)
    finally:
        await flow.call(fine)
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    whole = Whole(tmp_path_factory.mktemp("whole"), code=CODE)
    yield f"localhost:{whole.port}"
    whole.end()


@pytest.fixture
def d(url):
    with dida.connect(url) as client:
        until("the worker is known", client.operators)
        yield client


def cli(url, *words):
    return CliRunner().invoke(main, list(map(str, words)), env={"DIDA_URL": url}, catch_exceptions=False)


def listed(url, *words):
    return [each["run"] for each in json.loads(cli(url, *words, "-o", "json").stdout)["runs"]]


def test_cancel_says_what_a_run_still_waits_for(url, d):
    flow, delayed = d.submit("stubborn"), d.options(delay="1h").submit("fine")
    until("it waits", lambda: flow.status().waiting_for == "signal go")
    flow.cancel()
    until("it cleans up", lambda: flow.status().waiting_for == "signal tidy")
    done = cli(url, "cancel", flow.id, delayed.id)
    first, second = done.stdout.splitlines()
    assert (done.exit_code, second) == (0, f"run {delayed.id} is cancelled")
    if flow.status().state == "going on":  # else 10 s have passed, and this cancellation has stopped it
        assert first.startswith(f"run {flow.id}: cancellation requested, waiting for signal tidy; a second cancel")
        flow.signal("tidy", 1)
    assert flow.outcome().state != "going on"  # a later deploy on this system would count it


def test_running_is_a_state(url, d):
    run = d.options(delay="1h").submit("fine")
    assert run.id in listed(url, "runs", "--state", "running")
    run.cancel()
    assert run.id not in listed(url, "runs", "--state", "running")


def test_bulk_retry_leaves_out_calls_but_not_compensations(url, d):
    (compensation,) = d.submit("doomed").outcome().members["failed_compensations"]
    assert len(listed(url, "runs", "--operator", "broken")) == 2
    words = ("retry", "--failed", "--operator", "broken")
    assert listed(url, *words, "--dry-run") == listed(url, *words, "--detach") == [compensation]


def test_a_cancelled_flow_says_whether_its_compensations_have_succeeded(url, d, tmp_path):
    flow = d.submit("paid", str(tmp_path / "bank"))
    until("it waits", lambda: flow.status().waiting_for == "signal go")
    flow.cancel()
    (refund,) = flow.outcome().members["failed_compensations"]
    assert f"a compensation failed: {refund}" in cli(url, "runs", "--phase", "cancelled").stdout
    assert "FileNotFoundError" in cli(url, "failures", "--operator", "refund").stdout
    assert "FileNotFoundError" in cli(url, "failures").stdout
    assert refund in listed(url, "retry", "--failed", "--dry-run")
    assert "have succeeded" not in cli(url, "retry", flow.id).stderr
    (tmp_path / "bank").touch()
    assert "; its compensations have succeeded" in cli(url, "retry", flow.id).stderr


def project(folder, operator, queue):
    (folder / "operators").mkdir()
    (folder / "operators/mine.py").write_text(CODE)
    schedule = f'[schedules.s]\nevery = "1d"\noperators = ["fine", "{operator}"]\nqueue = "{queue}"'
    (folder / "dida.toml").write_text(f"storage-nodes = 1\nworker-nodes = 1\n[queues.mail]\n{schedule}")
    return folder


@pytest.mark.parametrize("name", ["dida.toml", "shop/tasks.py", "shopp"])
def test_deploy_takes_only_a_folder(url, tmp_path, name):
    write(tmp_path, {"dida.toml": '[app]\nmodules = ["shop.tasks"]', "shop/tasks.py": ""})
    done = cli(url, "deploy", tmp_path / name)
    assert (done.exit_code, done.stderr.count("\n")) == (2, 1)
    assert f"{name} is not a folder: to deploy the project, run dida deploy without an argument" in done.stderr


def test_an_unknown_queue_stops_a_deploy_before_any_change(url, d, tmp_path):
    before = d.deployments(), [each.name for each in d.queues()]
    done = cli(url, "deploy", project(tmp_path, "fine", "mial"))
    assert done.exit_code == 2 and "[schedules.s]: there is no queue mial" in done.stderr
    assert (d.deployments(), [each.name for each in d.queues()]) == before


@pytest.mark.parametrize("operator", ["fine", "fnie"])
def test_deploy_warns_of_a_schedule_with_an_unknown_operator(url, d, tmp_path, operator):
    d.set_queue("undeclared")
    done = cli(url, "deploy", project(tmp_path, operator, "undeclared"))
    d.clear_deployment()
    assert done.exit_code == 0
    assert done.stderr == ("dida: warning: no worker has fnie now: see dida tasks\n" if operator == "fnie" else "")


def test_up_warns_of_a_schedule_with_an_unknown_operator(tmp_path):
    project(tmp_path, "fnie", "mail")
    try:
        status, text = run_dida(tmp_path, "up", "--detach", "--ports", str(free_port()))
    finally:
        run_dida(tmp_path, "down")
    assert status == 0 and "no worker has fnie now" in text, text


def test_deploy_names_schedules_that_are_no_longer_declared(url, d, tmp_path):
    d.set_schedule("by-hand", "", "fine", every="1d")
    assert cli(url, "deploy", project(tmp_path, "fine", "mail")).stderr == ""
    d.set_schedule("s", "", "fine", every="2d")
    (tmp_path / "dida.toml").write_text("")
    done = cli(url, "deploy", tmp_path)
    d.clear_deployment()
    assert done.exit_code == 0
    assert "dida schedule delete s\n" in done.stderr and "by-hand" not in done.stderr
    assert {"s", "by-hand"} <= {each.name for each in d.schedules()}


def test_schedule_list_shows_the_last_outcome(url, d):
    d.set_schedule("failing", "", "broken", every=0.1)
    until("it is shown", lambda: re.search(r"failing .* failed \d{4}-", cli(url, "schedule", "list").stdout))
    d.delete_schedule("failing")


def test_schedule_run_prints_the_run(url, d):
    d.set_schedule("rare", "", "broken", every="1d")
    run = cli(url, "schedule", "run", "rare").stdout.strip()
    assert d.find(run).outcome(30).members["schedule"] == "rare"
    d.delete_schedule("rare")


def test_a_sixth_cron_field_gets_one_warning_everywhere(url, d, tmp_path, caplog):
    d.set_schedule("six", "", "fine", cron="0 3 * * * *")
    assert caplog.text.count("runs hourly") == 1
    config = project(tmp_path, "fine", "mail") / "dida.toml"
    config.write_text(config.read_text().replace('every = "1d"', 'cron = "0 3 * * * *"'))
    try:
        for words in (
            ("up", "--detach", "--ports", str(free_port())),
            ("deploy", "."),
            ("schedule", "set", "t", "", "fine", "--cron", "0 3 * * * *"),
        ):
            status, text = run_dida(tmp_path, *words)
            assert (status, text.count("runs hourly")) == (0, 1), text
    finally:
        run_dida(tmp_path, "down")


def test_a_raised_rate_applies_to_a_waiting_retry(d, tmp_path):
    d.set_queue("slow", rate="1/h")
    retried = d.options(queue="slow").submit("fails_once", str(tmp_path / "tried"))
    second = d.options(queue="slow").submit("fine")
    until("it has failed", lambda: retried.status().get("last_error"))
    assert (retried.status().phase, second.status().phase) == ("running", "queued")
    d.set_queue("slow", rate="10/s")
    assert [run.outcome(30).state for run in (retried, second)] == ["done", "done"]


def test_signal_escapes_its_name(url, d):
    run = d.submit("stubborn")
    assert cli(url, "signal", run.id, "a\x1b]0;\nb").stdout == f"sent a\\x1b]0;\\nb to run {run.id}\n"
    assert "\x1b" not in cli(url, "show", run.id).stdout


def test_a_dry_run_lists_only_what_would_be_retried(url, d):
    run = d.options(application="tidy", key="tidy-1").submit("tidy")
    assert run.outcome().reason
    dry_run = "retry", "--failed", "--app", "tidy", "--dry-run"
    assert f"{run.id} would be refused: tidy called fine after" in cli(url, *dry_run).stderr
    assert [listed(url, *dry_run, *flag) for flag in ([], ["--fresh"], ["--continue"])] == [[], [run.id], [run.id]]
    assert cli(url, "retry", run.id).exit_code == 2
    assert "raised ValueError" in cli(url, "retry", run.id, "--continue").stderr
    shown = " ".join(cli(url, "show", "--key", "tidy-1").stdout.split())
    assert "(before the retry)" in shown and "it is untidy" in shown


def test_an_expired_key_starts_a_run_that_can_write(tmp_path):
    """The storage still refuses the journal of the key's first run."""
    (tmp_path / "sitecustomize.py").write_text(
        "import dida.scheduler.ledger.ended.retention as it; it.MAX_AGE = it.KEY_AGE = 1.0"
    )
    (tmp_path / "operators").mkdir()
    shutil.copy(flows.__file__, tmp_path / "operators")
    without_archive = "--history-days 0"  # there, the key would still find its run
    system = DurableSystem(tmp_path, "s1 w1 sc1", {"PYTHONPATH": str(tmp_path)}, scheduler=without_archive)
    with system, system.connect() as client:
        keyed = client.options(key="nightly", durable=True)
        keyed.call("do", "a")
        until("the key has expired", lambda: not client.runs(key="nightly").runs)
        keyed.call("do", "a")
        assert flows.log(client) == ["a", "a"]


def test_cancel_by_a_filter_takes_every_open_match_on_all_pages(url, d, monkeypatch):
    tagged = d.options(tags={"batch": "b"})
    ended = tagged.options(durable=True).run("", ["fine"])
    ended.outcome()
    matches = {tagged.options(delay=600).run("", ["fine"]).id for _ in range(5)}
    other = d.options(delay=600).run("", ["fine"])
    monkeypatch.setattr("dida.cli.cancel.selection", partial(selection, limit=2))

    listed = json.loads(cli(url, "cancel", "--tag", "batch=b", "--dry-run", "-o", "json").stdout)["runs"]
    assert {run["run"] for run in listed} == matches
    assert len(d.runs(tags={"batch": "b"}, phase="queued").runs) == 5
    assert cli(url, "cancel", "--tag", "batch=b").stdout == "cancelled 5 runs\n"
    assert {run.run for run in d.runs(tags={"batch": "b"}, phase="cancelled").runs} == matches
    assert other.cancel()


@pytest.mark.parametrize(
    "words", ["", "--dry-run", "--expected", "--queue=", "r1 --queue q", "r1 --dry-run", "--phase failed"]
)
def test_cancel_refuses_to_guess(words):
    assert cli("localhost:1", "cancel", *words.split()).exit_code == 2
