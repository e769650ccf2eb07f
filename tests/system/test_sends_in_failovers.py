"""With default settings, no kind of sender notices a rolling restart or the loss of the leader."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import pytest

from tests.support.apps import write
from tests.system.support.restarts_under_load import FILES, SERVERS, Notes, servers  # noqa: F401
from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.machines import machines_on
from tools.harness.nodes import until

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]
CONFIG = f"""
worker-nodes = 1
[cluster]
servers = {list(SERVERS)}
[app]
modules = ["flows"]
django = "settings"
celery = "jobs:app"
"""
CHANGED = {
    "dida.toml": CONFIG,
    "work.py": FILES["work.py"].partition("        def work")[0] + "        def work(name): note('ended', name)",
    "flows.py": FILES["flows.py"].replace("dida.operator", "dida.task"),
    "send.py": """
        import itertools, os, time
        from concurrent.futures import ThreadPoolExecutor
        from jobs import late
        from flows import step
        from shop.tasks import report
        from work import note

        def keep_sending(kind, send):
            for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count()):
                send(f"{kind}/{number}")
                note("acknowledged", f"{kind}/{number}")
                time.sleep(0.2)

        with ThreadPoolExecutor() as threads:
            list(threads.map(keep_sending, ["native", "celery", "django"], [step.enqueue, late.delay, report.enqueue]))
    """,
}


def signal_all(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def test_no_send_fails(servers, tmp_path):  # noqa: F811
    first, notes = servers[0], Notes(tmp_path / "notes")
    for server in servers:
        notes.install(server, "")
        write(server.folder, CHANGED)
    first("up --detach")
    for server in servers[1:]:
        server.join(first, "server")

    def await_sends():
        before = notes.count("acknowledged")

        def have_all_sent():
            kinds = [name.partition("/")[0] for name in notes.count("acknowledged") - before]
            return all(kinds.count(kind) > 2 for kind in ("native", "celery", "django"))

        until("every kind has sent tasks", have_all_sent, 60)

    def leader():
        first.becomes("healthy", seconds=120)
        await_sends()
        (node,) = (each for each in first.nodes().values() if each.get("leading"))
        return next(each for each in servers if each.name in node["url"]), node["pid"]

    first.becomes("healthy", seconds=120)
    with first.popen([sys.executable, "send.py"], stderr=subprocess.STDOUT) as sender:
        try:
            for server in servers:
                leader()
                server("down")
                await_sends()
                server("up --detach")
            os.kill(leader()[1], signal.SIGKILL)
            await_sends()
            silent = set(leader()[0].processes()) - {sender.pid}
            signal_all(silent, signal.SIGSTOP)
            await_sends()
            signal_all(silent, signal.SIGCONT)
            leader()
        finally:
            (first.folder / "stop").touch()
    assert sender.returncode == 0
    until("every task has run", lambda: notes.count("acknowledged").keys() <= notes.count("ended").keys(), 60)
    print(f"{len(notes.count('acknowledged'))} sends")  # noqa: T201


ISOLATED_SENDER = """
    import json, ssl, sys, time, urllib.request
    from jobs import late
    from flows import step
    from shop.tasks import report
    from work import note

    def post(name):
        body = json.dumps({"input": name, "operators": ["step"], "durable": True}).encode()
        headers = {"Authorization": f"Bearer {sys.argv[2]}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"https://{sys.argv[1]}:8080/v1/runs", body, headers)
        urllib.request.urlopen(request, context=ssl._create_unverified_context()).close()

    def send_once(kind, send):
        try:
            send(f"{kind}/{time.time()}")
            note("acknowledged", kind)
        except Exception as problem:
            note("failed", f"{kind}: {problem}")

    senders = {"native": step.enqueue, "celery": late.delay, "django": report.enqueue, "http": post}
    while sys.stdin.readline():
        for kind, send in senders.items():
            send_once(kind, send)
        print(flush=True)
"""


def test_an_isolated_leader_fails_no_send_from_a_machine_that_still_reaches_it(tmp_path):
    """The senders are idle during the cut, so they do not learn of the new leader by chance."""
    try:
        hosts = Hosts(len(SERVERS) + 1, 0)
    except Unmakeable as problem:
        pytest.skip(f"network namespaces can't be made here: {problem}")
    *cluster, web = machines = list(machines_on(hosts, (*SERVERS, "web1"), tmp_path).values())
    with ExitStack() as stack:
        stack.callback(hosts.end)
        first, notes = cluster[0], Notes(tmp_path / "notes")
        for machine in machines:
            stack.callback(machine.power_off)
            notes.install(machine, "")
            write(machine.folder, {**CHANGED, "send.py": ISOLATED_SENDER})
        first("up --detach")
        for server in cluster[1:]:
            server.join(first, "server")
        web.join(first, "runner")
        first.becomes("healthy", seconds=120)

        (url,) = (each["url"] for each in first.nodes().values() if each.get("leading"))
        (leader,) = (number for number, name in enumerate(SERVERS, 1) if name in url)
        others = [number for number in (1, 2, 3) if number != leader]
        words = [sys.executable, "send.py", SERVERS[others[0] - 1], first("token new runner web").split()[0]]
        until("the token has reached every server", lambda: all("web" in server("token list") for server in cluster))
        sender = stack.enter_context(web.popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))

        def send_each_kind():
            print(file=sender.stdin, flush=True)
            assert sender.stdout.readline()

        send_each_kind()
        for number in others:
            hosts.drop_link(leader, number)
        time.sleep(20)
        for _ in range(10):
            send_each_kind()
            time.sleep(1)

    assert notes.count("failed") == {}
    assert notes.count("acknowledged") == dict.fromkeys(("native", "celery", "django", "http"), 11)
