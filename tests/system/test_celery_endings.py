"""A task gets exactly one of its callback and its errback, whichever real process is killed or paused."""

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from itertools import product

import pytest
from celery import Celery

from dida.client.sending import shared
from tools.harness.nodes import ROOT, free_port, until
from tools.harness.systems import DurableSystem

POINTS = ("body", "before_task_publish", "after_task_publish", "task_success")


def disturb(system, app, folder, fault, victim, cases):
    folders = [folder / f"{fault}-{victim}-{name}-{point}" for name, point in cases]
    for each, (name, point) in zip(folders, cases, strict=True):
        each.mkdir()
        ship, refund = (app.signature("note", (str(each), text), immutable=True) for text in ("ship", "refund"))
        app.send_task(name, (str(each), point), link=ship, link_error=refund, ignore_result=name == "silent")
    markers = [each / "pid" for each in folders]
    until("all stand still", lambda: all(each.exists() and each.read_text() for each in markers), 120)
    node = until("a scheduler leads", system.leader) if victim == "leader" else "w1"
    pids = [int(each.read_text()) for each in markers] if victim == "process" else [system.nodes[node].pid]
    for pid in pids:
        os.kill(pid, signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    for each in folders:
        (each / "go").touch()

    def have_ended():
        return all(list(each.glob("* *")) for each in folders)

    if victim == "worker":
        system.start("w2")
    if (fault, victim) != ("pause", "process"):
        until("all have an ending", have_ended, 120)
    if fault == "pause":
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    elif victim != "process":
        system.crash(node)
    with system.connect() as d:
        until("nothing is left", lambda: have_ended() and not any(it.queued + it.running for it in d.queues()), 120)
    if victim == "worker":
        system.nodes["w2"].kill()
    for each, (_, point) in zip(folders, cases, strict=True):
        (ending,) = each.glob("* *")
        assert ending.name.startswith("ship") or (point == "body" and victim != "leader"), each.name


def play(folder, faults, cases, results="dida://"):
    shutil.copy(ROOT / "tests/support/celery_endings.py", folder)
    (folder / "dida.toml").write_text('[app]\ncelery = "celery_endings"\nfork = true')
    worker = f"--processes {len(cases) + 1}"
    system = DurableSystem(folder, "s1 w1 w2 sc1 sc2", {"RESULTS": results}, worker=worker)
    url = f"dida://{','.join(system.urls('scheduler').values())}"
    with ExitStack() as stack:
        stack.push(system)
        stack.callback(shared.close_all)
        system.start("s1", "w1", "sc1", "sc2")
        app = stack.enter_context(Celery(broker=url, set_as_current=False, fixups=[]))
        app.conf.broker_transport = "dida.celery:Transport"
        for fault, victim in faults:
            disturb(system, app, folder, fault, victim, cases)


def test_a_paused_worker_and_a_killed_process(tmp_path):
    play(tmp_path, [("kill", "process"), ("pause", "worker")], [("early", "body"), ("early", "after_task_publish")])


@pytest.fixture(params=["dida", "redis"])
def results(request):
    if request.param == "dida":
        yield "dida://"
        return
    pytest.importorskip("redis", reason="the Redis backend needs the package redis")
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        yield f"redis://127.0.0.1:{port}"
        server.terminate()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_fault_at_every_point(tmp_path, results):
    faults = [(fault, victim) for victim in ("leader", "process", "worker") for fault in ("pause", "kill")]
    play(tmp_path, faults, list(product(("early", "late", "silent"), POINTS)), results)
