"""With default settings, no kind of sender notices a rolling restart or the loss of the leader."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.support.apps import write
from tests.system.test_restarts_under_load import FILES, SERVERS, Notes, servers  # noqa: F401
from tools.harness.nodes import until

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]
CONFIG = f"""
worker-nodes = 1
[cluster]
servers = {list(SERVERS)}
[app]
defaults = "0.8"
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
