"""The commands of a container engine, and of Compose on it."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from attrs import frozen

BASE_IMAGE = "python:3.13-slim"
COMMAND_TIMEOUT = 900.0


class Failed(Exception):
    """A command or a check has failed. The text says which."""


def say(text: str) -> None:
    """Print a line at once."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def run(*words: str | Path, folder: Path | None = None, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a command to its end. With `check`, raise Failed unless it succeeds."""
    command = list(map(str, words))
    try:
        done = subprocess.run(
            command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise Failed(f"{shlex.join(command)}: {problem}") from None
    if check and done.returncode:
        raise Failed(f"{shlex.join(command)} has failed:\n{(done.stdout + done.stderr)[-4000:]}")
    return done


@frozen
class Engine:
    """Docker or podman, which take the same commands."""

    program: str
    compose: Sequence[str]
    build_options: Sequence[str] = ()

    def __call__(self, *words: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run one of the engine's commands."""
        return run(self.program, *words, check=check)

    def build(self, context: Path, tag: str, base: str = "") -> None:
        """Build an image. `base` is the image that its Dockerfile calls `dida`."""
        named = ("--build-context", f"dida=docker-image://{base}") if base else ()
        self("build", *self.build_options, *named, "--tag", tag, context)


def installed_engine() -> Engine | None:
    """Return the machine's own engine, if it has one with Compose that can get the base image."""
    for program in filter(shutil.which, ("docker", "podman")):
        probes = (("info",), ("compose", "version"), ("pull", f"docker.io/library/{BASE_IMAGE}"))
        try:
            for probe in probes:
                run(program, *probe)
        except Failed as problem:
            say(f"{program} is left aside: {str(problem).strip().splitlines()[-1]}")
        else:
            return Engine(program, (program, "compose"), ("--format", "docker") if program == "podman" else ("--load",))
    return None
