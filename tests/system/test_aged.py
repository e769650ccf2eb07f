"""Three old servers with a tenth of a core each elect a leader, and their backup has the oldest things whole.

One machine ages and then becomes the cluster. Simulated senders and workers do the ageing, which leaves the same rows
as real ones in less time. DIDA_AGE is the number of ended tasks, and DIDA_BACKLOG that of queued ones.
"""

import json
import os
from contextlib import ExitStack, closing

import pytest

from tests.support.apps import write
from tests.support.cpu_limits import CpuLimit, NoCpuController
from tests.system.support.aged import AGE, AGEING, python
from tests.system.support.restarts_under_load import SERVERS, servers  # noqa: F401 - a fixture
from tests.system.support.starved import STUCK, await_health, chapter, kill_leader

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(7200)]
BACKLOG = int(os.environ.get("DIDA_BACKLOG", "0"))
CORES = 0.1
CONFIG = """
data = "data"
worker-nodes = 1
{}
[app]
celery = "jobs:app"
modules = ["steps"]
fork = true
[queues.orders]
"""
CLUSTER = f"[cluster]\nservers = {list(SERVERS)}"
FILES = {
    "jobs.py": """
        from celery import Celery

        app = Celery("jobs", broker="dida://", backend="dida://")
        app.conf.update(broker_transport="dida.celery:Transport", task_default_queue="orders", worker_concurrency=1)

        @app.task
        def confirm(order):
            return {"order": order, "text": "Grüße"}
    """,
    "steps.py": """
        import dida

        @dida.operator
        def count(ctx: dida.Context, key: str) -> int:
            return ctx.state.update(key, int, lambda number: number + 1, default=0)

        @dida.operator
        def ship(ctx: dida.Context, order: str) -> str:
            if not ctx.state.get("repaired", int, default=0):
                raise ValueError(f"no courier for {order}")
            return f"shipped {order}"
    """,
}
SEND = """
import sys
from jobs import confirm
from kombu.exceptions import OperationalError

while True:
    try:
        print(confirm.delay(sys.argv[1]).id)
        break
    except OperationalError as problem:
        print(problem, file=sys.stderr)
"""
READ = """
import json, sys
from celery import Celery

app = Celery(broker="dida://", backend="dida://", broker_transport="dida.celery:Transport")
print(json.dumps(app.AsyncResult(sys.argv[1]).get(float(sys.argv[2]))))
"""


@pytest.fixture
def limits():
    with ExitStack() as stack:
        try:
            made = [stack.enter_context(closing(CpuLimit(CORES))) for _ in SERVERS]
        except NoCpuController as problem:
            pytest.skip(f"cgroups can't be made here: {problem}")
        yield made


def install(machine, settings):
    write(machine.folder, {**FILES, "dida.toml": CONFIG.format(settings)})


def assert_confirmed(machine, task, order):
    assert json.loads(python(machine, READ, task, STUCK)) == {"order": order, "text": "Grüße"}


def count_once(machine):
    return json.loads(machine("run visits count --durable --key oldest -o json"))


def queued(machine):
    (queue,) = (each for each in json.loads(machine("queue list -o json"))["queues"] if each["name"] == "celery")
    return queue["queued"]


def test_old_and_slow_servers_elect_a_leader_and_are_recovered_whole(limits, servers, tmp_path):  # noqa: F811
    first, second, _ = servers
    for server in servers:
        server.patience = STUCK
        install(server, CLUSTER)
    with chapter("start one machine, and leave a result, a key and a failure"):
        install(first, "storage-nodes = 1")
        first("up --detach")
        oldest = python(first, SEND, "oldest")
        assert_confirmed(first, oldest, "oldest")
        keyed = count_once(first)
        failed = first("run parcel ship --durable --detach")
        status, failure = first.run(f"show {failed} --wait {STUCK} -o json")
        assert "no courier for parcel" in failure
    with chapter(f"run {AGE:,} tasks, and queue {BACKLOG:,}"):
        python(first, AGEING, AGE, BACKLOG, seconds=STUCK + AGE / 100)
    with chapter("convert it to three servers"):
        first("down")
        install(first, CLUSTER)
        first(f"up --host {first.name} --detach")
        for server in servers[1:]:
            server.join(first, "server")
        await_health(first)
        first("deploy")
    with ExitStack() as stack:
        for server, limit in zip(servers, limits, strict=True):
            stack.enter_context(limit.on(server.processes))
        with chapter(f"kill the leader at {CORES} cores a server, until a task is accepted"):
            kill_leader(first)
            newest = python(second, SEND, "newest")
        with chapter("run that task"):
            assert_confirmed(second, newest, "newest")
        assert any(limit.throttled_periods() for limit in limits)
    with chapter("back up"):
        await_health(first)
        first(f"backup create {tmp_path / 'backups'}")
    with chapter("lose all servers, and recover"):
        for server in servers:
            server.power_off()
        second.folder.rename(second.root / "lost")
        second.folder.mkdir()
        second(f"recover {tmp_path / 'backups'}")
        second("up --detach")
    with chapter("check"):
        assert_confirmed(second, oldest, "oldest")
        assert_confirmed(second, newest, "newest")
        again = count_once(second)
        assert (again["run"], again["output"], second("get visits -o value")) == (keyed["run"], keyed["output"], "1")
        assert second.run(f"show {failed} -o json") == (status, failure)
        second("put repaired 1")
        assert "shipped parcel" in second(f"retry {failed}")
        assert queued(second) == BACKLOG
