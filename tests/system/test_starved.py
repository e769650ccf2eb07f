"""A machine that is short of CPU is slow, but nothing on it fails.

Beside ten spinning processes for each core, one machine becomes three servers, which deploy, restart and lose their
leader under a light load of Celery tasks, Django tasks and flows.
"""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.apps import write
from tests.system.support.restarts_under_load import SERVERS, Notes, servers  # noqa: F401 - a fixture
from tests.system.support.starved import STUCK, await_health, chapter, eventually, kill_leader, running

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(7200)]
SPINNERS_PER_CORE = 10
KINDS = {"chains1": 2, "django": 1, "flows": 2, "transfers": 1}
"""The kinds of jobs, each with its number of tasks."""
FILES = {
    "flows.py": """
        import time
        import dida
        from work import work

        @dida.operator
        def step(name: str) -> None:
            work(name)

        @dida.flow
        async def order(flow: dida.Flow, job: str) -> None:
            await flow.call(step, f"{job}/0")
            await flow.call(step, f"{job}/1")

        @dida.operator(atomic=True, timeout=10)
        def move(ctx: dida.Context, job: str) -> None:
            source, target = (ctx.state.get(key, int, default=0) for key in ("source", "target"))
            time.sleep(0.2)
            ctx.state.set("source", source - 1)
            ctx.state.set("target", target + 1)

        @dida.flow
        async def transfer(flow: dida.Flow, job: str) -> None:
            await flow.call(move, job)
            await flow.call(step, f"{job}/0")
    """,
    "work.py": """
        import time
        from place import NOTES

        def note(*words):
            with open(NOTES, "a") as file:
                file.write(" ".join(words) + "\\n")

        def work(name):
            note("began", name)
            time.sleep(2)
            note("ended", name)
    """,
    "load.py": """
        import itertools, os, time, uuid
        import dida
        from jobs import early, late
        from shop.tasks import report
        from work import note

        client = dida.connect()
        SENDERS = {
            "chains1": lambda job: (early.si(f"{job}/0") | late.si(f"{job}/1")).delay(),
            "django": lambda job: report.enqueue(f"{job}/0"),
            "flows": lambda job: client.options(queue="flows").submit("order", job),
            "transfers": lambda job: client.options(queue="flows").submit("transfer", job),
        }
        for kind in itertools.cycle(SENDERS):
            count = 1
            if kind == "transfers":  # these contend for two records
                count = 4
                if os.path.exists("burst"):
                    os.remove("burst")
                    count = 60
            for _ in range(count):
                job = f"{kind}/{uuid.uuid4().hex[:8]}"
                try:
                    SENDERS[kind](job)
                except Exception as problem:
                    note("refused", job, time.strftime("%X"), repr(problem))
                else:
                    note("acknowledged", job)
            if os.path.exists("stop"):
                break
            time.sleep(3)
    """,
}


@pytest.fixture
def _spinners():
    """Each has a session of its own, as each node does, because Linux may share the CPU among sessions."""
    spin = f"import os\nwhile os.getppid() == {os.getpid()}:\n    sum(range(100_000))"
    with ExitStack() as stack:
        for _ in range(SPINNERS_PER_CORE * len(os.sched_getaffinity(0))):
            stack.enter_context(running(subprocess.Popen([sys.executable, "-c", spin], start_new_session=True)))
        yield


@contextmanager
def load_on(machine, notes):
    (machine.folder / "stop").unlink(missing_ok=True)
    with running(machine.popen([sys.executable, "load.py"])) as process:
        await_every_kind(notes)
        yield
        (machine.folder / "stop").touch()
        assert process.wait(STUCK) == 0


def await_every_kind(notes):
    before = notes.count("ended")

    def served():
        return {name.partition("/")[0] for name in notes.count("ended") - before}

    eventually("a task of every kind has ended", lambda: served() == set(KINDS))


def install(machine, notes, settings):
    notes.install(machine, settings)
    write(machine.folder, FILES)


def check(machine, notes):
    eventually("no run is open", lambda: '"run"' not in machine("runs --state running -o json"))
    assert json.loads(machine("runs --state failed -o json"))["runs"] == []
    assert list(notes.count("refused")) == []
    jobs, began, ended = notes.count("acknowledged"), notes.count("began"), notes.count("ended")
    assert [name for name, count in began.items() if count > 1] == []
    assert ended == began
    assert ended.keys() == {f"{job}/{step}" for job in jobs for step in range(KINDS[job.partition("/")[0]])}
    transfers = sum(job.startswith("transfers/") for job in jobs)
    assert (machine("get source"), machine("get target")) == (str(-transfers), str(transfers))
    print(f"{len(jobs)} jobs were acknowledged, and {len(ended)} tasks ran once")  # noqa: T201


@pytest.mark.usefixtures("_spinners")
def test_nothing_fails_for_lack_of_cpu_time(servers, tmp_path):  # noqa: F811
    first, notes = servers[0], Notes(tmp_path / "notes")
    for server in servers:
        server.patience = STUCK
        install(server, notes, f"[cluster]\nservers = {list(SERVERS)}")
    with chapter("start one machine"):
        install(first, notes, "storage-nodes = 1")
        first("up --detach")
    with chapter("use it"), load_on(first, notes):
        pass
    with chapter("convert it"):
        first("down")
        install(first, notes, f"[cluster]\nservers = {list(SERVERS)}")
        first(f"up --host {first.name} --detach")
    with load_on(first, notes):
        for server in servers[1:]:
            with chapter(f"join {server.name}"):
                server.join(first, "server")
        with chapter("deploy"):
            await_health(first)
            first("deploy")
        (first.folder / "burst").touch()  # its line takes longer than the timeout of its steps
        for server in servers:
            with chapter(f"restart {server.name}"):
                await_health(server)
                server("restart")
        with chapter("kill the leading scheduler"):
            await_every_kind(notes)
            kill_leader(first)
            await_every_kind(notes)
            await_health(first)
    with chapter("check"):
        check(first, notes)
