"""The images of a release, and a Compose project that uses them."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

import yaml

from tools.containers.engine import Engine, Failed, run
from tools.harness.machines import DIDA
from tools.harness.nodes import free_port

SETTINGS_FILE = "compose.settings.toml"
SLOW_TASK = """

@app.task
def slow(seconds):
    import time

    print("the slow task has begun", flush=True)
    time.sleep(seconds)
    return "finished"
"""
WAIT_SECONDS = 240.0


def wait_until(what: str, holds: Callable[[], object]) -> None:
    """Wait for a condition. Raises Failed."""
    ends = time.monotonic() + WAIT_SECONDS
    while not holds():
        if time.monotonic() > ends:
            raise Failed(f"{WAIT_SECONDS:.0f} s have passed, and it is not true that {what}")
        time.sleep(1)


class Release(NamedTuple):
    """A source tree, and the images that were built from it."""

    source: Path
    server: str
    worker: str


@contextmanager
def built(engine: Engine, source: Path, folder: Path) -> Iterator[Release]:
    """Build both images, and remove them afterwards. The example application gets a slow task."""
    name = f"localhost/dida-check-{token_hex(4)}"
    release = Release(source, f"{name}-server", f"{name}-worker")
    application = shutil.copytree(source / "examples/celery_shop", folder / Path(name).name)
    with (application / "shop/tasks.py").open("a") as tasks:
        tasks.write(SLOW_TASK)
    try:
        engine.build(source, release.server)
        engine.build(application, release.worker, base=release.server)
        yield release
    finally:
        engine("rmi", release.worker, release.server, check=False)


class Project:
    """A copy of a release's Compose file, with fresh secrets, a name of its own and a free port for the dashboard."""

    def __init__(self, engine: Engine, release: Release, file: str, folder: Path) -> None:
        self.engine = engine
        self.name = f"dida-check-{token_hex(4)}"
        self.folder = folder / self.name
        self.file = self.folder / file
        self.folder.mkdir()
        (self.folder / "dida.env").write_text(run(*DIDA, "secrets", folder=self.folder).stdout)
        self.take(release)

    def take(self, release: Release) -> None:
        """Use a release's files from now on, and its images in place of builds."""
        definition = yaml.safe_load((release.source / self.file.name).read_text())
        for name, service in definition["services"].items():
            del service["build"]
            service["image"] = release.worker if name == "worker" else release.server
            if "ports" in service:
                service["ports"] = [f"127.0.0.1:{free_port()}:8080"]
        self.file.write_text(yaml.safe_dump(definition))
        if (release.source / SETTINGS_FILE).exists():
            shutil.copy(release.source / SETTINGS_FILE, self.folder)

    def compose(self, line: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run `docker compose LINE`. The options for the files are added unless it has them."""
        words = shlex.split(line.strip().removeprefix("docker compose"))
        files = ("--file", self.file.name) * ("--file" not in words)
        files += ("--env-file", "dida.env") * ("--env-file" not in words)
        return run(*self.engine.compose, "--project-name", self.name, *files, *words, folder=self.folder, check=check)

    def output_of(self, service: str, command: str) -> str:
        """Run a command in a service's container, and return what it prints."""
        return self.compose(f"exec {service} {command}").stdout.strip()

    def logs(self, service: str = "") -> str:
        """Return what one service has logged, or all of them."""
        done = self.compose(f"logs --no-color {service}", check=False)
        return done.stdout + done.stderr

    def await_health(self, server: str) -> None:
        """Wait until a server calls the system healthy."""
        check = f"exec {server} dida status --check"
        wait_until(f"{server} is healthy", lambda: self.compose(check, check=False).returncode == 0)

    def lose_volume(self, server: str) -> None:
        """Remove a server's container together with its volume."""
        self.compose(f"kill {server}")
        self.compose(f"rm --force {server}")
        self.engine("volume", "rm", f"{self.name}_{server}")

    def __enter__(self) -> Project:
        return self

    def __exit__(self, kind: object, problem: BaseException | None, traceback: object) -> None:
        if isinstance(problem, Failed):
            problem.add_note(f"The containers have logged:\n{self.logs('--tail 25')}")
        self.compose("down --volumes --timeout 0", check=False)
