"""The differential test: one monitored application on Celery's worker and on DIDA (`make parity`).

For each way that a task can end, it compares signals, hooks, log records, states, Sentry's events, and spans.
It also compares the replies to remote commands, and what bootsteps see. Periodic tasks are sent by `celery beat` on
one side, and with `beat = true` on the other.
"""

import json
import re
import shutil
import sys
from collections import Counter, defaultdict
from contextlib import contextmanager
from fnmatch import fnmatchcase
from itertools import chain

import pytest
from celery import VERSION

from tests.support.collector import Collector
from tools.harness.machines import Machine
from tools.harness.nodes import ROOT, free_port

pytestmark = pytest.mark.long

POOLS = {"forked": "fork = true"} if VERSION >= (5, 6) else {"fresh": ""}
"""The further lines under `[app]` for each kind of pool. `make parity` runs one with each version of Celery."""
ENDINGS = (
    *(["exit"] if VERSION >= (5, 7) else []),  # Celery 5.5's worker never ends a task that calls sys.exit()
    *("crash", "terminate", "kill", "hard_limit", "soft_limit", "success", "failure", "expected_failure"),
    *("retry", "last_retry", "ignore", "reject", "requeue", "replace", "bad_result", "expired", "revoked"),
)
PERIODIC = ("beat_success", "beat_failure", "beat_dropped")
DIFFERENCES = {
    "a revocation arrives": [
        ("revoked terminate kill", "Celery", "log INFO celery.worker.control *"),
        ("revoked", "Celery", "log INFO celery.worker.strategy * received"),
        ("revoked", "Celery", "log INFO celery.worker.request Discarding revoked task*"),
    ],
    "`terminate` names a signal": [
        ("kill", "Celery", "signal task_revoked terminated=True signum=9 *"),
        ("kill", "DIDA", "signal task_revoked terminated=True signum=15 *"),
    ],
    "a hard time limit is exceeded, in Celery 5.7": [
        ("hard_limit", "Celery", "errback TimeLimitExceeded"),
        ("hard_limit", "Celery", "signal task_failure TimeLimitExceeded"),
        ("unattributed", "Celery", "log ERROR * Task handler raised error: TimeLimitExceeded*"),
    ],
    "a process is lost": [],  # see `normalized`
    "a process starts": [],  # the worker's signals are not counted
    "a task prints": [("success beat_success", "Celery", "log WARNING celery.redirected printed")],
}
"""For each row of the guide's table: the endings, the side that may have one observation more, and its pattern."""


@contextmanager
def celery_worker(machine, port):
    command = [sys.executable, "-m", "celery", "-A", "monitored_app"]
    redis = machine.popen(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""])
    worker = machine.popen([*command, "worker", "--loglevel=INFO", "--without-mingle", "--logfile=worker.log"])
    beat = machine.popen([*command, "beat", "--loglevel=INFO", "--logfile=beat.log"])
    try:
        yield
        worker.terminate()
        worker.wait(60)
    finally:
        for process in (beat, worker, redis):
            process.kill()
            process.wait()


@contextmanager
def dida_system(machine, pool):
    nodes = f"ports = {free_port()}\nworker-nodes = 1\nstorage-nodes = 1"
    app = 'celery = "monitored_app"\nbeat = true'
    (machine.folder / "dida.toml").write_text(f"{nodes}\n[app]\n{app}\n{pool}")
    machine("up --detach --data data")
    yield
    machine("down --wait 60")


def normalized(text):
    """Remove durations, the stack that beat logs, and the words in which the loss of a process is explained."""
    text = re.sub(r"succeeded in \S+", "succeeded:", text)
    text = re.sub(r"(?<=Message Error:)(.*)\n.*", r"\1", text)
    return re.sub(r"(?<=Worker exited prematurely).*", "", text)


def observe(machine, system, **settings):
    """Return the observations about each ending, and under `worker` the worker's signals."""
    pytest.importorskip("sentry_sdk", reason="make parity installs Sentry's SDK")
    shutil.copy(ROOT / "tests/support/monitored_app.py", machine.folder)
    notes = machine.folder / "notes.jsonl"
    notes.touch()
    with Collector() as collector:
        (machine.folder / "settings.json").write_text(json.dumps({"collector": collector.address, "celery": settings}))
        try:
            with system:
                sender = machine.popen([sys.executable, "-c", "from monitored_app import main; main()", *ENDINGS])
                assert sender.wait(180) == 0
        finally:
            machine.power_off()
    found = defaultdict(list)
    for about, raw in [*map(json.loads, notes.read_text().splitlines()), *collector.observations()]:
        text = normalized(raw)
        if case := re.search(r"case-(\w+)(-callback)?", about):
            found[case[1]].append(("callback: " if case[2] else "") + text)
        elif about == "worker":
            found[about].append(text)
        elif text.startswith(("sentry", "log ERROR", "log CRITICAL")):
            found["unattributed"].append(text)
    (machine.root / "observed.json").write_text(json.dumps(found, indent=1))
    return found


@pytest.fixture(scope="module")
def on_celery(tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("celery"))
    port = free_port()
    url = f"redis://127.0.0.1:{port}"
    # On a busy machine, Celery's worker would otherwise log an error for each process that starts slowly.
    waits = {"worker_lost_wait": 1, "worker_proc_alive_timeout": 60}
    return observe(machine, celery_worker(machine, port), broker=url, backend=url, **waits)


@pytest.fixture(scope="module", params=POOLS)
def on_dida(request, tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("dida"))
    system = dida_system(machine, POOLS[request.param])
    return observe(machine, system, broker="dida://", backend="dida://", broker_transport="dida.celery:Transport")


def test_the_worker_sends_the_same_signals(on_celery, on_dida):
    assert set(on_dida["worker"]) == set(on_celery["worker"])
    assert on_dida["worker"].count("heartbeat_sent") > 1


@pytest.mark.parametrize("ending", [*ENDINGS, *PERIODIC, "control", "unattributed"])
def test_monitoring_sees_the_same(on_celery, on_dida, ending):
    expected = Counter(on_celery[ending])
    found = Counter(on_dida[ending])
    surplus = {"Celery": list((expected - found).elements()), "DIDA": list((found - expected).elements())}
    for endings, side, pattern in chain.from_iterable(DIFFERENCES.values()):
        matches = [text for text in surplus[side] if fnmatchcase(text, pattern)]
        if matches and ending in endings.split():
            surplus[side].remove(matches[0])
    assert surplus == {"Celery": [], "DIDA": []}


@pytest.mark.parametrize(
    ("ending", "pattern"),
    [
        ("success", "log INFO * received"),
        ("success", "log INFO * succeeded*"),
        ("success", "callback: otel run/* under apply_async/*"),
        ("failure", "sentry event ValueError from celery"),
        ("failure", "sentry span queue.process * error"),
        ("soft_limit", "state FAILURE SoftTimeLimitExceeded"),
        ("hard_limit", "signal task_failure TimeLimitExceeded"),
        ("hard_limit", "errback TimeLimitExceeded"),
        ("terminate", "body finally"),
        ("terminate", "query_task active *"),
        ("success", "printed WARNING printed"),
        ("success", "bootstep's receiver"),
        ("worker", "bootstep's timer"),
        ("beat_success", "log INFO celery.beat Scheduler: Sending due task*"),
        ("beat_success", "sentry check-in in_progress *"),
        ("beat_success", "sentry check-in ok *"),
        ("beat_failure", "sentry check-in error *"),
        ("beat_dropped", "log ERROR celery.beat Message Error: *"),
        ("control", 'echo {"in_main_process": true, *'),
    ],
)
def test_both_sides_are_really_observed(on_celery, on_dida, ending, pattern):
    for side in (on_celery, on_dida):
        assert any(fnmatchcase(text, pattern) for text in side[ending])


def test_the_guide_lists_the_allowed_differences():
    guide = (ROOT / "docs/reference/celery.md").read_text()
    table = guide.partition("| when | in Celery | in DIDA |")[2].partition("\n\n")[0]
    assert re.findall(r"^\| (.+?) \|", table, re.MULTILINE)[1:] == list(DIFFERENCES)
