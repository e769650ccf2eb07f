"""Ten thousand of Celery's tasks, in chords and with retries, while processes and nodes die (`SCENARIO=tasks`)."""

import os
import shutil
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from celery import Celery, chord

from tests.support.apps import parent_of, runners
from tools.harness.nodes import ROOT, until
from tools.harness.systems import DurableSystem

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(1200)]
TASKS = int(os.environ.get("CELERY_TASKS", "10000"))
CHORD = 20
VICTIMS = ["process", "w1", "process", "leader", "parent", "w2", "process", "leader", "parent"]


@pytest.mark.parametrize("kind", ["safe", "early"])
def test_every_task_reaches_a_final_state(tmp_path, kind):
    def send(first):
        parts = [app.signature(f"jobs.{kind}.work", (str(log), number)) for number in range(first, first + CHORD)]
        return chord(parts, app.signature("jobs.total"), app=app).delay()

    def attempts():
        return log.read_text().split("\n")[:-1]

    def last_parent():
        known = {pid for id in ("w1", "w2") for pid in runners(system.nodes[id])}
        parents = (parent_of(line.split()[2]) for line in reversed(attempts()))
        return next((pid for pid in parents if pid in known), None)

    shutil.copy(ROOT / "tests/support/celery_app.py", tmp_path)
    (tmp_path / "dida.toml").write_text('[app]\ncelery = "celery_app"\nfork = true')
    log = tmp_path / "log"
    log.touch()
    with DurableSystem(tmp_path, worker="--processes 3") as system, ThreadPoolExecutor(4) as pool:
        url = f"dida://{','.join(system.urls('scheduler').values())}"
        app = Celery(broker=url, backend=url, set_as_current=False, fixups=[])
        app.conf.broker_transport = "dida.celery:Transport"
        sent = pool.map(send, range(0, TASKS, CHORD))
        for number, victim in enumerate(VICTIMS, 1):
            until("the tasks go on", lambda number=number: len(attempts()) > number * TASKS / 10, 300)
            if victim == "process":
                with suppress(ProcessLookupError):
                    os.kill(int(attempts()[-1].split()[2]), signal.SIGKILL)
            elif victim == "parent":
                os.kill(until("a live process has run a task", last_parent), signal.SIGKILL)
            else:
                system.crash(victim)
        results = list(sent)
        totals = [each.get(300, propagate=False) for each in results]
        parts = [value for each in results for value in each.parent.get(300, propagate=False)]
    lost = [each for each in parts if isinstance(each, Exception)]
    repeated = [each for each, count in Counter(line.rpartition(" ")[0] for line in attempts()).items() if count > 1]
    print(f"{kind}: {len(parts)} tasks, {len(lost)} lost, {len(repeated)} attempts repeated")  # noqa: T201
    assert len(parts) == TASKS
    assert not (lost if kind == "safe" else repeated)
    assert {type(each).__name__ for each in lost} <= {"WorkerLostError"}
    for first, total in zip(range(0, TASKS, CHORD), totals, strict=True):
        is_whole = parts[first : first + CHORD] == list(range(first, first + CHORD))
        assert total == sum(range(first, first + CHORD)) if is_whole else isinstance(total, Exception)
