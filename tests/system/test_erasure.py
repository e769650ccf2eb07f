"""A marker goes through each kind of run. After the manual's steps to erase a customer, nothing returns it."""

import subprocess
import sys
from contextlib import suppress
from urllib.parse import quote

import pytest

import dida
from dida.client.sync import connect
from tests.system.support.protected_gateway import System
from tools.harness.nodes import environment, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="it has its own certificates")

MARKER, OTHER = "1-Example-Street", "another-customer"
BRIEF_DAYS = 0.0001
SETTINGS = """
data = "data"
worker-nodes = 1
[scheduler]
blob-grace = 2
history-days = {days}
[app]
celery = "jobs:app"
modules = ["jobs"]
"""
JOBS = """
import celery, dida

app = celery.Celery(broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_extended=True, worker_pool="threads")

@app.task(name="shop.ship")
def ship(address, fails=False):
    if fails:
        raise ValueError(address)
    return address

@dida.task
def escalate(failure: dida.Failure) -> str:
    return str(failure)

@dida.task(on_failure=escalate)
def alert(failure: dida.Failure) -> None:
    raise ValueError(str(failure))

@dida.task(on_failure=alert)
def charge(address: str) -> None:
    raise dida.NonRetryable(address)

@dida.task
def echo(ctx: dida.Context, address: str) -> str:
    ctx.emit(address[:100])
    return ctx.once("copy", lambda: address)

@dida.operator
def plain(address: str) -> str:
    return address

@dida.task
def scan(ctx: dida.Context, address: str) -> dida.Blob:
    ctx.state.set("customer/7", ctx.blobs.put(address.encode(), keep=True))
    return ctx.blobs.put(f"page of {address}".encode())

@dida.flow
async def deliver(flow, address: str) -> str:
    return await flow.call(echo, address)

@dida.flow
async def order(flow, address: str) -> None:
    flow.publish("address", address)
    await flow.signal("moved", str)
    await flow.options(undo=echo).call(echo, address)
    await flow.call(deliver, address)
    await flow.call(charge, address)
"""
SENDER = """
import sys
from jobs import *
address = sys.argv[1]
results = [ship.delay(address), ship.delay(address, fails=True), ship.apply_async((address,), countdown=999)]
results[2].revoke()
for result in results:
    result.get(60, propagate=False)
print(*(result.id for result in results))
"""
FORGETTER = "import sys, jobs\nfor id in sys.argv[1:]: jobs.app.AsyncResult(id).forget()"


@pytest.fixture(params=[30, BRIEF_DAYS, 0], ids=["archived", "briefly archived", "without an archive"])
def system(tmp_path, request):
    (tmp_path / "dida.toml").write_text(SETTINGS.format(days=request.param))
    (tmp_path / "jobs.py").write_text(JOBS)
    started = System(tmp_path)
    started.history_days = request.param
    yield started
    started.dida("down")


def run_python(system, *words):
    done = subprocess.run(
        [sys.executable, *words], cwd=system.folder, env=environment({}), capture_output=True, text=True
    )
    return done.stdout + done.stderr


def everything(system, runs):
    """Return what the routes behind the pages and the commands say, by place."""
    ends = ("", "/children", "/published", "/published/address", "/stream?wait=0")
    paths = ["runs?limit=1000", "failures", "records", "queues", "stats", "health", "nodes", "workers"]
    paths += [f"records/{quote('customer/7', safe='')}{end}" for end in ("", "/versions")]
    paths += [f"runs/{run}{end}" for run in runs for end in ends]
    seen = {path: system.ask(f"GET /v1/{path}", system.admin)[1] for path in paths}
    for command in ("runs --limit 1000", "runs --state failed", "failures", "status", "history customer/7"):
        seen[command] = run_python(system, "-m", "dida.cli.main", *command.split(), "-o", "json")
    return seen


def files_with_marker(system):
    found = []
    for path in (system.folder / "data/blobs").iterdir():
        with suppress(FileNotFoundError):  # the sweep has just deleted it
            found += [path.name] * (MARKER.encode() in path.read_bytes())
    return found


def test_an_erased_customer_is_nowhere(system):
    with connect(system.gateway, tls=str(system.folder / ".dida/tls"), token=system.admin) as d:
        tagged = d.options(tags={"customer": "7"}, durable=True)
        other = d.options(durable=True).submit("echo", OTHER)
        d.options(tags={"customer": "7"}).submit("plain", MARKER).value()
        assert tagged.submit("deliver", MARKER * 100_000).value()
        assert tagged.submit("scan", MARKER).value()
        assert tagged.submit("charge", MARKER).outcome().reason
        order = tagged.submit("order", MARKER)
        order.signal("moved", MARKER)
        assert order.outcome().reason
        waiting = tagged.submit("order", MARKER)
        celery_ids = run_python(system, "-c", SENDER, MARKER).split()
        waiting.cancel()
        until("all have ended", lambda: not d.runs(state="running").runs)

        runs = {run.run for run in d.runs(limit=1000).runs} | {
            call["run"] for call in order.children()["children"] if call.get("run")
        }
        before = everything(system, runs | {order.id, waiting.id})
        assert files_with_marker(system) and MARKER in before[f"runs/{order.id}"]

        if system.history_days == BRIEF_DAYS:
            until("the archive has dropped them", lambda: not d.runs().runs)
        d.blobs.delete(d.state.get("customer/7", dida.Blob))
        d.state.delete("customer/7")
        assert run_python(system, "-c", FORGETTER, *celery_ids) == ""
        system.dida("runs", "delete", "--tag", "customer=7")
        system.dida("runs", "delete", "--task", "shop.ship")
        until("the files have expired", lambda: not files_with_marker(system))

        after = everything(system, runs | {order.id, waiting.id})
        assert {place: text for place, text in after.items() if MARKER in text} == {}
        assert other.value() == OTHER
        assert [run.run for run in d.runs(limit=1000).runs] in ([other.id], [])
