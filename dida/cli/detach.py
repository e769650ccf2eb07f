"""Runs `dida up --detach` in the background.

The command starts itself again in a new interpreter, since a fork would inherit locks without the threads that hold
them. The new process makes all checks, so a refusal leaves the log of an earlier system alone. Once it holds the
directory, it switches its output to the log, which the command shows until the system is ready.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

import click

from dida.base.file_modes import open_missing_streams, private
from dida.errors import Unavailable
from dida.machine.project.files import StateFolder
from dida.process.clock import sleep

IN_BACKGROUND = "_DIDA_IN_BACKGROUND"
"""The environment variable that tells the new process that it is the background one."""
SWITCHED = b"\0\n"
"""The marker line that the background process prints just before it redirects its output to the log."""


def up_arguments(flags: Mapping[str, Any], script: Path | None) -> list[str]:
    """Return the arguments of `dida up` that give these flags."""
    words = []
    for name, value in flags.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            words.append(f"--{flag}" if value else f"--no-{flag}")
        else:
            words += [f"--{flag}={each}" for each in (value if isinstance(value, tuple) else [value])]
    return words if script is None else [*words, "--", str(script)]


def continue_in_background(flags: Mapping[str, Any], script: Path | None, browser: bool) -> None:
    """Start `dida up` again as a background process, and return only in that process.

    The foreground command exits once the system is ready or has failed to start.
    """
    if os.environ.pop(IN_BACKGROUND, ""):
        return
    words = ["up", "--detach", *["--open"] * browser, *up_arguments(flags, script)]
    open_missing_streams()
    safe_path = [] if os.getcwd() in sys.path else ["-P"]  # the project's files must shadow no more modules than here
    child = subprocess.Popen(  # noqa: S603
        [sys.executable, *safe_path, "-m", "dida.cli.main", *words],
        stdout=subprocess.PIPE,
        env={**os.environ, IN_BACKGROUND: "1"},
        start_new_session=True,
        close_fds=False,  # the script may be a pipe of the shell, such as /dev/fd/63
    )
    if _await_switch(child):
        _follow_log(child, StateFolder.of_project(Path()))
    else:
        child.wait()
    _exit_with(child.returncode or 0)


def switch_to_log(folder: Path) -> None:
    """Redirect this background process's output to its log file.

    This releases the standard streams inherited from the foreground command. `folder` is the `.dida` directory, which
    the process must have locked already.
    """
    sys.stdout.flush()
    with open(StateFolder(folder).up_log, "wb", opener=private) as log, open(os.devnull, "rb") as nothing:
        os.write(1, SWITCHED)
        os.dup2(nothing.fileno(), 0)
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)


def _await_switch(child: subprocess.Popen[bytes]) -> bool:
    """Print the child process's output until the child redirects it to the log file.

    Return False if the child exits before that.
    """
    assert child.stdout is not None
    try:
        with child.stdout as output:
            for line in output:
                if line == SWITCHED:
                    return True
                click.echo(line, nl=False)
    except KeyboardInterrupt:
        child.terminate()
        raise
    return False


def _follow_log(child: subprocess.Popen[bytes], files: StateFolder) -> None:
    is_over = False
    unshown = b""
    with files.up_log.open("rb") as log:
        while not is_over:
            sleep(0.05)  # a file can't be awaited
            is_over = child.poll() is not None or files.system.exists()
            *lines, unshown = (unshown + log.read()).split(b"\n")
            for line in lines:
                _pass_on(line.decode(errors="replace"))


def _exit_with(status: int) -> NoReturn:
    if status < 0:
        raise Unavailable(f"the system was ended by signal {-status} before it was ready: run dida up again")
    sys.exit(status)


def _pass_on(line: str) -> None:
    """Print a log line of the background process, with its advice reworded for a detached system."""
    line = line.replace("Next, in another terminal in this folder:", "Next:")
    click.echo(re.sub("^Ctrl-C stops ", "dida down stops ", line), err=line.startswith("dida: "))
