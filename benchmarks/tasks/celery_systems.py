"""Run the application in `celery_app` under `dida up`, or under Celery's prefork worker with Redis."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

from attrs import define, field, frozen

from benchmarks.common import peers
from benchmarks.common.load import LoadFailed, compiled
from benchmarks.common.nodes import cpu_seconds, listens
from tools.harness.nodes import environment, free_port, until

APPLICATION = Path(__file__).with_name("celery_app") / "celery_load.py"
DIDA = (sys.executable, "-m", "dida.cli.main")


@frozen(kw_only=True)
class Setup:
    """What both sides of a row have in common. `modules` is the size of the application's import."""

    slots: int
    modules: int = 0
    tasks_per_child: int | None = None
    slow_syncs: bool = False
    outbox: bool = False
    """True for Django with SQLite, through whose outbox the tasks reach DIDA."""

    def application_variables(self, folder: Path) -> dict[str, str]:
        """Return the variables that senders need too."""
        return {"BENCH_DATABASE": str(folder / "db.sqlite3")} if self.outbox else {}

    def variables(self, folder: Path) -> dict[str, str]:
        """Return the environment of the servers and workers."""
        settings = {"worker_concurrency": self.slots, "worker_max_tasks_per_child": self.tasks_per_child}
        variables = environment({"BENCH_SETTINGS": json.dumps(settings), "BENCH_MODULES": str(self.modules)})
        del variables["PYTHONDONTWRITEBYTECODE"]
        if self.slow_syncs:
            variables["LD_PRELOAD"] = str(compiled("slowsync", "-shared", "-fPIC"))
        return variables | self.application_variables(folder)


@frozen
class System:
    """A broker and its workers. All their processes are among `roots`, or descend from them."""

    url: str
    roots: tuple[int, ...]
    variables: dict[str, str]

    @property
    def port(self) -> int:
        """The broker's port."""
        return int(self.url.rpartition(":")[2])

    def cpu(self) -> float:
        """Return the CPU seconds that all processes have taken."""
        return sum(map(cpu_seconds, self.roots))

    def settled_cpu(self) -> float:
        """Return the CPU seconds so far, once the processes have finished what they were doing."""

        def settled() -> bool:
            before = self.cpu()
            time.sleep(0.3)
            return self.cpu() - before < 0.06

        until("the system is idle", settled, 120)
        return self.cpu()

    def measure(self, name: str, *arguments: float | str) -> dict[str, float]:
        """Call one of the application's measurements in a process of its own."""
        return _call(name, arguments, {"BENCH_BROKER": self.url, **self.variables})


def _call(name: str, arguments: Sequence[float | str], variables: dict[str, str]) -> dict[str, float]:
    command = [sys.executable, str(APPLICATION), name, json.dumps(arguments)]
    return dict(json.loads(output_of(command, APPLICATION.parent, environment(variables))))


def output_of(command: Sequence[str], folder: Path, variables: dict[str, str]) -> str:
    """Run a command, and return what it prints. Raises LoadFailed."""
    done = subprocess.run(command, check=False, cwd=folder, env=variables, capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise LoadFailed(done.stderr.strip().rpartition("\n")[2])
    return done.stdout


def _project(stack: ExitStack) -> Path:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    shutil.copy(APPLICATION, folder)
    return folder


def start_process(
    stack: ExitStack, command: Sequence[str], folder: Path, variables: dict[str, str]
) -> subprocess.Popen[bytes]:
    """Start a process, which the stack stops."""
    with (folder / "output").open("a") as output:
        process = subprocess.Popen(
            command, cwd=folder, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    stack.callback(peers.stop, process)
    return process


@define
class Project:
    """The project that `dida init` writes. Its data outlasts a stop."""

    folder: Path
    setup: Setup
    options: Sequence[str]
    """The options of `dida up`."""
    system: System = field(init=False)
    """The system that was started last."""
    _running: ExitStack = field(init=False, factory=ExitStack)

    def start(self) -> System:
        """Run `dida up`, and return once every slot is warm."""

        def ready() -> bool:
            if process.poll() is not None:
                raise LoadFailed(f"dida up has ended: {(self.folder / 'output').read_text().strip()}")
            return state.exists()

        state = self.folder / ".dida/system.json"
        command = [*DIDA, "up", "--quiet", *self.options]
        process = start_process(self._running, command, self.folder, self.setup.variables(self.folder))
        self._running.callback(process.wait, peers.TIMEOUT)  # an old system may need long, and must not be killed
        self._running.callback(process.terminate)
        until("dida up is ready", ready, peers.TIMEOUT)
        address = json.loads(state.read_text())["urls"][0]
        variables = self.setup.application_variables(self.folder)
        self.system = System(f"dida://{address.rpartition('/')[2]}", (process.pid,), variables)
        self.system.measure("warm", self.setup.slots)
        return self.system

    def run(self, *words: str) -> str:
        """Return the output of a `dida` command in this project."""
        return output_of([*DIDA, *words], self.folder, environment())

    def stop(self) -> None:
        """Stop the system, if it is running."""
        self._running.close()


@contextmanager
def project(setup: Setup, *options: str) -> Iterator[Project]:
    """Write a project that starts with these options of `dida up`, and stop it at the end."""
    with ExitStack() as stack:
        it = Project(_project(stack), setup, ("--ports", str(free_port()), *options))
        stack.callback(it.stop)
        it.run("init", "--celery", "celery_load:app")
        if setup.outbox:
            _call("migrate", (), setup.application_variables(it.folder))
        yield it


@contextmanager
def on_dida(setup: Setup, *options: str) -> Iterator[System]:
    """Run the project that `dida init` writes, with these options of `dida up`. Every slot is warm."""
    with project(setup, *options) as it:
        yield it.start()


@contextmanager
def on_redis(setup: Setup, *options: str) -> Iterator[System]:
    """Run `celery worker` and a Redis with these options. Every slot is warm."""
    if not find_spec("redis"):
        raise peers.Missing("pip install redis")
    with ExitStack() as stack:
        folder, port = _project(stack), free_port()
        url = f"redis://127.0.0.1:{port}"
        variables = setup.variables(folder) | {"BENCH_BROKER": url}
        command = [peers.find_program("redis-server"), "--bind", "127.0.0.1", "--port", str(port), *options]
        redis = start_process(stack, command, folder, variables)
        until("Redis listens", lambda: listens(port))
        worker = start_process(
            stack, [sys.executable, "-m", "celery", "-A", "celery_load", "worker"], folder, variables
        )
        system = System(url, (redis.pid, worker.pid), setup.application_variables(folder))
        system.measure("warm", setup.slots)
        yield system
