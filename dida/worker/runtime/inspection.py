"""The check of a bundle before it is deployed. It has its own process, so that broken code cannot harm the worker."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from tempfile import TemporaryFile

import msgspec

from dida.chains.worker.effects import StepFailed
from dida.errors import BadRequest
from dida.wire.deployments import Manifest
from dida.worker.code.loading import BrokenFile, LoadingError, NoOperator, OperatorFolder
from dida.worker.runtime.execution import DEFAULT_TIMEOUT, policy_of

MAX_DETAILS = 400_000
"""The most bytes of signatures and schemas in a manifest, which must fit a line."""


def inspect_folder(path: str, engines: list[str], seconds: float) -> Manifest:
    """Return what the folder has, for a worker with these engines. Blocks; raises BadRequest and OSError."""
    with TemporaryFile() as result:
        command = [sys.executable, "-m", __name__, path, str(seconds), *engines]
        try:
            status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=result, timeout=seconds)  # noqa: S603
        except subprocess.TimeoutExpired:
            raise BadRequest(f"importing takes over {seconds:.0f} s: move slow work into a @dida.resource") from None
        result.seek(0)
        found: Manifest | str = f"importing the code ended its process (exit status {status})"
        with suppress(msgspec.DecodeError):
            found = msgspec.json.decode(result.read(), type=Manifest | str)
    if isinstance(found, str):
        raise BadRequest(found.replace(path + os.sep, "").replace(path, "the bundle")[:1000])
    return found


def _inspect(folder: OperatorFolder, engines: list[str]) -> Manifest | str:
    """Return the manifest, or what is wrong. Only files with operators are imported: others may be scripts."""
    operators = folder.operators()
    for file in folder.files.values():
        if file.problem:
            return f"{file.name} {file.problem}"
    if not operators:
        return "the folder has no operators: mark a function with @dida.operator"
    needed = folder.engines(operators)
    mine = {name: file for name, file in operators.items() if name not in needed or needed[name] in engines}
    for name, path in mine.items():
        outline = folder.files[path].classes[name]
        try:
            policy_of(folder.find(name), DEFAULT_TIMEOUT)
        except StepFailed as problem:
            return f"{name} in {path} {problem}"
        except BrokenFile as problem:
            return f"{problem}{': install it there' * ('ModuleNotFoundError' in str(problem))}"
        except LoadingError as problem:  # a mixin, or a subclass of a library's class, only looks like an operator
            if outline.lines if isinstance(problem, NoOperator) else outline.processes:
                return str(problem)
    details = folder.details(mine)
    return Manifest(
        operators=operators,
        classes=tuple(sorted(set(folder.defined()) - set(operators))),
        flows=tuple(folder.flows(operators)),
        engines=needed,
        hints=folder.hints(),
        details=details if len(msgspec.json.encode(details)) <= MAX_DETAILS else {},
    )


def _main(path: str, seconds: str, *engines: str) -> None:
    signal.alarm(int(float(seconds)) + 2)  # in case the worker dies first
    with open(os.dup(1), "wb") as result:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        result.write(msgspec.json.encode(_inspect(OperatorFolder(path), list(engines))))
    os._exit(0)  # the code may have started threads


if __name__ == "__main__":
    _main(*sys.argv[1:])
