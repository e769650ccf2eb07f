"""Operators in separate processes, which are killed at their time-outs (see `dida.runner.single`)."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from tempfile import mkdtemp
from threading import Thread
from types import MappingProxyType
from typing import Any

import msgspec
from attrs import frozen
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessExitedAlready
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from dida.chains.messages import Execute
from dida.chains.worker.budget import link_of
from dida.client.verbs import CALLS, decode_call, encode_result
from dida.errors import DidaError
from dida.functions.link import StepLink
from dida.runner.code.source import CodeSource
from dida.runner.code.sources import Parts
from dida.runner.code.temporary import own_folder, remove
from dida.runner.printing import Printed
from dida.runner.process.sandbox import entrance
from dida.runner.single import TO_WORKER
from dida.wire import grammar
from dida.wire.app import import_timeout
from dida.worker.hosts.forks import Forks
from dida.worker.server.run_storage import RunStorage

MAX_LINE = 4 * 1024 * 1024
"""The most bytes of one line from the process."""
OUTPUT = (1, 2)
"""The descriptors on which it prints."""
MAX_REST = 16
"""The most reads of what a process has left behind in a pipe."""
MAX_CALLS = 100
"""The most calls of one operator that wait: its own code makes one after the other."""
SECRET = re.compile(r"(^|_)(TOKEN|AUTH|PASS)(_|$)|_PWD$|KEY(_|$)|SECRET|PASSW|CREDENTIAL", re.IGNORECASE)
ORDINARY_WORD = re.compile(
    r"(MON|DON|TUR|HOC|JOC|WHIS)KEY|SECRET(AR(Y|I)|ION)|(BY|COM)PASS(?!W(OR)?D)"
    r"|(?<![A-Z])(HOT|TURN|LOW|LAC|MIC|HIC|SMO|FLUN|MALAR|SAN|VAL|SORT)KEY",
    re.IGNORECASE,
)
"""Words that only look like secrets. They are exceptions, so that an unknown name such as STRIPEKEY stays filtered."""
URL_WITH_PASSWORD = re.compile(r"://[^/@:]*:[^/@]*@")


async def answered(storage: RunStorage, call: str, arguments: list[Any]) -> dict[str, Any]:
    """Make a storage call of an operator that runs elsewhere; return the reply as a message to it."""
    try:
        return {"answer": encode_result(await storage.call(decode_call(call, arguments)))}
    except DidaError as problem:
        return {"error": problem.code, "words": problem.words}


def _is_secret(name: str, value: str) -> bool:
    return bool(SECRET.search(ORDINARY_WORD.sub("x", name)) or URL_WITH_PASSWORD.search(value))


def _variables(secret: bool, among: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return those that look like secrets, or the others; none of DIDA."""
    return {
        name: value
        for name, value in among.items()
        if not name.startswith("DIDA_") and _is_secret(name, value) == secret
    }


def environment(python: str = "") -> dict[str, str]:
    """Return the environment of operators: this process's, without secrets. Another `python` has its own packages."""
    inherited = _variables(secret=False)
    return inherited if python else {**inherited, "PYTHONPATH": os.pathsep.join(each for each in sys.path if each)}


def task_of(request: Execute, module: Parts, deadline: float) -> dict[str, Any]:
    """Return what a process needs to know of the next step; `deadline` is that of a storage call, in seconds."""
    return {
        "operator": request.assignment.operator,
        "module": module,
        "meta": grammar.unstructure(request.step_meta()),
        "input": request.input,
        "previous_output": request.previous_output,
        "deadline": deadline,
        "link": link_of(request).arguments,
    }


@frozen
class Bounds:
    """What each process may take."""

    memory: int = 2**40
    """Bytes of address space."""
    sandbox: str = ""
    """`landlock` or `bwrap`: no files but its own, and no connections; empty: none."""
    pass_env: tuple[str, ...] = ()
    """Names or glob patterns of the secret environment variables that the process gets."""


class OperatorProcess(ProcessProtocol):
    """One process. `outcome` fires with its last line; if there is none, with how it ended."""

    def __init__(
        self,
        request: Execute,
        storage: RunStorage,
        module: Parts,
        printed: Printed,
        bounds: Bounds,
        seconds: float,
        link: StepLink | None = None,
        source: CodeSource | None = None,
        variables: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """`module` is the module of the operator's class; if it is empty the process looks for it. `seconds`: the
        operator's time-out. `variables` are those of an application's `env-file`."""
        self.outcome: Deferred[dict[str, Any]] = Deferred(lambda outcome: self.kill())
        self.on_imported: Callable[[], None] = lambda: None
        """Called when the process has imported an application that sets `import-timeout`."""
        self._request = request
        self._storage = storage
        self._module = module
        self._printed = printed
        self._bounds = bounds
        self._seconds = seconds
        self._link = link or StepLink()
        self._source = source or CodeSource("")
        self._variables = variables
        self._temporary = ""
        self._pid: int | None = None
        self._late = False
        self._calls = 0
        """Those that have no reply yet."""
        self._lines = grammar.LineBuffer(MAX_LINE)

    def start(self, reactor: Any, folder: str, forks: Forks) -> None:
        """Start the process. Raises OSError."""
        self._temporary = mkdtemp(dir=own_folder())
        seconds = self._seconds + import_timeout(self._source.app, 0)
        words = [folder, self._temporary, str(self._bounds.memory), str(seconds), self._bounds.sandbox]
        before = entrance(self._bounds.sandbox, folder, self._temporary, self._source.python)
        if not before:
            forks.start(self, words, self._lost)
            return
        command = [*before, self._source.python or sys.executable, "-m", "dida.runner.single", *words]
        ends = {0: "w", **dict.fromkeys(OUTPUT, "r"), TO_WORKER: "r"}
        reactor.spawnProcess(self, command[0], command, env=environment(self._source.python), childFDs=ends)

    def kill(self) -> None:
        """Kill the process. In the sandbox, and after its time-out, all that it has started ends with it."""
        pid = self._pid or (self.transport.pid if self.transport is not None else None)
        if pid and (self._late or self._bounds.sandbox):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)
        if self.transport is not None:
            with suppress(ProcessExitedAlready):
                self.transport.signalProcess("KILL")
            for number in (0, *OUTPUT, TO_WORKER):  # whatever else the operator has started may hold the other ends
                self.transport.closeChildFD(number)

    def give_up(self) -> None:
        """Kill the process and all that it has started: it is past its time-out, and its outcome does not count."""
        self._late = True
        self._end({})

    # --- ProcessProtocol ------------------------------------------------------------------------

    def connectionMade(self) -> None:
        self._pid = self.transport.pid if self.transport is not None else None
        secrets = {
            name: value
            for pattern in self._bounds.pass_env
            for name, value in _variables(True, {**self._variables, **os.environ}).items()
            if fnmatchcase(name, pattern)
        }
        task = task_of(self._request, self._module, self._storage.deadline)
        if self._source.app or self._source.deployment:
            task["source"] = msgspec.structs.replace(self._source, shipped=())
        self._send(**task, secrets=_variables(False, self._variables) | secrets)

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        if childFD != TO_WORKER:
            self._printed.write(data)
            return
        lines = self._lines.take(data)
        if self._lines.overlong:
            self._end({"failed": f"sent more than {MAX_LINE} bytes in one line: write less at a time"})
        for line in lines:
            if not self.outcome.called:
                self._take(line)

    def _lost(self, error: int) -> None:
        """It was not started, or nobody knows whether it has ended."""
        self._clean_up()
        self._end({"lacking": error})

    def _clean_up(self) -> None:
        with suppress(RuntimeError):  # no more threads: it goes with the folder of the worker
            Thread(target=remove, args=(self._temporary,), daemon=True).start()  # there may be many files

    def processExited(self, reason: Failure) -> None:
        self._clean_up()
        self._take_rest(TO_WORKER)
        status: Any = reason.value
        how = f"by signal {status.signal}" if status.signal else f"with exit status {status.exitCode}"
        self._end({"failed": f"ended its process {how}"})

    def _take_rest(self, number: int) -> None:
        """Read what the process has written and is still in the pipes, at most some pipes full."""
        transport: Any = self.transport
        pipe = transport.pipes.get(number)
        if pipe is not None:
            with suppress(OSError):
                for _ in range(MAX_REST):
                    self.childDataReceived(number, os.read(pipe.fd, 65536))

    # --- its lines ------------------------------------------------------------------------------

    def _take(self, line: bytes) -> None:
        try:
            message = msgspec.json.decode(line)
            call = message.get("call")
            if "imported" in message:
                self.on_imported()
                self._send()
                return
            if "progress" in message:
                self._link.progress = msgspec.convert(
                    message["progress"], tuple[int | float, int | float | None] | None
                )
                self._send()
                return
        except (msgspec.DecodeError, AttributeError):
            self._end({"failed": "wrote to the descriptor of the connection to its worker"})
            return
        if call is None:
            self._end(message)
        elif isinstance(call, str) and call in CALLS:
            self._calls += 1
            if self._calls > MAX_CALLS:
                self._end({"failed": f"made more than {MAX_CALLS} storage calls at a time"})
                return
            Deferred.fromCoroutine(self._answer(call, message.get("arguments", []))).addErrback(self._bug)

    async def _answer(self, call: str, arguments: list[Any]) -> None:
        try:
            self._send(**await answered(self._storage, call, arguments))
        finally:
            self._calls -= 1

    def _bug(self, failure: Failure) -> None:
        self._end({"failed": f"made an invalid storage call: {failure.getErrorMessage()}"})

    def _send(self, **members: Any) -> None:
        if self.transport is not None and not self.outcome.called:
            self.transport.writeToChild(0, msgspec.json.encode(members) + b"\n")

    def _end(self, outcome: dict[str, Any]) -> None:
        if not self.outcome.called:
            for number in OUTPUT if self.transport is not None else ():
                self._take_rest(number)
            self.outcome.callback(outcome)
        self.kill()
