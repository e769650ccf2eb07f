"""One execution of an operator in a separate process: `python -m dida.runner.single FOLDER …`.

The process reads its task as a line of JSON from standard input, and writes the outcome to descriptor 3. A call of the
storage is a line there, and its reply one on standard input: the worker has the connections and the ids of the updates.
Whatever the operator does to this process affects nothing else. What it prints, on descriptors 1 and 2, the worker
keeps with the step. The process ends with its worker.
"""

from __future__ import annotations

import inspect
import logging
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any, Protocol

import msgspec

from dida.chains.records import StepMeta
from dida.chains.texts import MAX_REASON, NotAnOutput, bounded, output_of, raised
from dida.client.verbs import decode_result, encode_call
from dida.errors import DidaError
from dida.functions import storage
from dida.functions.attempt import call_operator
from dida.functions.definition import Stop, is_final
from dida.functions.link import StepLink
from dida.functions.live import EmitItem
from dida.functions.resources import close_resources
from dida.protocols import tracing
from dida.protocols.clock import sleep
from dida.runner.code.loading import OperatorFolder, load
from dida.runner.code.source import Code, CodeSource
from dida.runner.process.sandbox import enclose, limit
from dida.wire import grammar
from dida.wire.messages import Request

SYNC_INTERVAL = 0.25
"""Seconds between two reports of progress."""
TO_WORKER = 3
"""The descriptor for lines to the worker."""


class Worker(Protocol):
    """The worker that the step belongs to: it has the connections to the storage, and the ids of the updates."""

    def ask(self, **members: Any) -> dict[str, Any]:
        """Send a storage call and return the worker's reply."""

    def end(self, **members: Any) -> None:
        """Send the outcome."""


class _Piped:
    """The worker at the other end of two pipes."""

    def __init__(self) -> None:
        self._output = os.fdopen(TO_WORKER, "wb", buffering=0)
        self._input = os.fdopen(os.dup(0), "rb")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.set_inheritable(TO_WORKER, False)
        self._inherited = [TO_WORKER, self._input.fileno()]
        os.register_at_fork(after_in_child=self._let_go)
        self._lines: SimpleQueue[bytes] = SimpleQueue()
        self._asking = Lock()
        Thread(target=self._read, daemon=True).start()

    def _let_go(self) -> None:
        """A child that the operator forks has no worker: it neither replies for the operator nor keeps its pipe
        open. In that child's own children, the numbers may stand for other files."""
        nothing = os.open(os.devnull, os.O_RDWR)
        while self._inherited:
            os.dup2(nothing, self._inherited.pop(), inheritable=False)
        os.close(nothing)

    def ask(self, **members: Any) -> dict[str, Any]:
        with self._asking:
            self._send(members)
            return self.receive()

    def end(self, **members: Any) -> None:
        close_resources()  # the worker kills this process as soon as it has the outcome
        flush_streams()
        with self._asking:
            self._send(members)

    def _send(self, members: dict[str, Any]) -> None:
        try:
            self._output.write(msgspec.json.encode(members) + b"\n")
        except BrokenPipeError:
            os._exit(1)  # the worker is gone

    def receive(self) -> dict[str, Any]:
        """Return the next message of the worker; the first one is the task."""
        message: dict[str, Any] = msgspec.json.decode(self._lines.get())
        return message

    def _read(self) -> None:
        """Read the worker's lines, and notice its end, whatever the operator does."""
        for line in self._input:
            self._lines.put(line)
        os._exit(1)


class Storage(storage.Storage):
    """`IStorage` by calls to the worker."""

    def __init__(self, worker: Worker, deadline: float) -> None:
        self.deadline = deadline
        self._worker = worker

    def call(self, request: Request) -> Any:
        answer = self._worker.ask(**encode_call(request))
        if "error" in answer:
            raise DidaError(answer["error"], *answer["words"])
        return decode_result(request, answer["answer"])


class _RemoteLink(StepLink):
    """From its first use on, a thread keeps it in step with the worker."""

    def __init__(self, worker: Worker, task: Mapping[str, Any]) -> None:
        super().__init__(*task.get("link", ()))
        self.emit = lambda value, once: worker.ask(**encode_call(EmitItem(value, once)))
        self._worker = worker
        self._syncing = False

    def sync(self) -> None:
        if not self._syncing:
            self._syncing = True
            Thread(target=self._keep_syncing, daemon=True).start()

    def _keep_syncing(self) -> None:
        with suppress(DidaError):
            while "error" not in self._worker.ask(progress=self.progress):
                sleep(SYNC_INTERVAL)
        self.ended = True


def execute(task: Mapping[str, Any], find: Callable[[], type[Any]], worker: Worker, why: str) -> None:
    """Execute a task and send the outcome. `find` returns the operator's class; `why`: why it runs here."""
    meta = grammar.structure(task["meta"], StepMeta)
    try:
        kind = find()
    except DidaError as problem:
        worker.end(failed=bounded(f"could not be loaded: {problem}", MAX_REASON))
        return
    if inspect.iscoroutinefunction(kind.process_record):
        worker.end(failed=f"has {why}, which is for a plain process_record: write def, not async def")
        return
    stop, link = False, _RemoteLink(worker, task)

    def call() -> Any:
        tracing.activate(meta.traceparent)
        try:
            storage = Storage(worker, task["deadline"])
            return call_operator(kind, storage, link, meta, task["input"], task["previous_output"])
        finally:
            if meta.traceparent:  # the process is killed once it has reported
                tracing.flush()

    try:
        output = copy_context().run(call)
    except Stop as end:
        output, stop = end.output, True
    except BaseException as problem:  # noqa: BLE001 - SystemExit, too, is an outcome
        flush_streams()
        worker.end(raised=grammar.unstructure(raised(problem)), final=is_final(kind, problem))
        return
    flush_streams()
    try:
        worker.end(output=output_of(output), stop=stop, warnings=link.warnings)
    except NotAnOutput as problem:
        worker.end(failed=str(problem))


def _find(folder: str, task: Mapping[str, Any], worker: Worker) -> type[Any]:
    if "source" not in task:
        return find_in(OperatorFolder(folder), task)
    source = msgspec.convert(task["source"], CodeSource)
    code = source.open()
    if source.app and source.app.import_timeout:
        worker.ask(imported=True)
    return find_in(code, task)


def find_in(code: Code, task: Mapping[str, Any]) -> type[Any]:
    """Return the class of a task's operator. Raises LoadingError."""
    name, module = task["operator"], tuple(task.get("module", ()))
    return load(os.path.abspath(code.path), module, name)[0] if module else code.find(name)


def log_all() -> None:
    """Let `logging` print from INFO on to standard error, until the operator configures it."""
    if logging.root.level == logging.WARNING:
        logging.root.setLevel(logging.INFO)
    if logging.lastResort is not None:
        logging.lastResort.setLevel(logging.INFO)


def print_in_order() -> None:
    """Flush both streams line by line, so that their order is kept."""
    os.dup2(1, 2)
    for number, name in ((1, "stdout"), (2, "stderr")):
        stream = open(number, "w", 1, encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
        stream.reconfigure(write_through=bool(os.environ.get("PYTHONUNBUFFERED")))
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def flush_streams() -> None:
    """Flush standard output and standard error."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the operator has replaced it
            stream.flush()


def main(words: Sequence[str]) -> None:
    """Execute the operator for which the worker has started this process."""
    os.setpgid(0, 0)  # killed with all that it has started
    print_in_order()
    log_all()
    operators, temporary, memory, seconds, sandbox = words
    os.environ["TMPDIR"] = temporary
    limit(int(memory), float(seconds))
    enclose(sandbox, operators, temporary)  # before there is another thread: what holds for this one would not for it
    its_worker = _Piped()
    first = its_worker.receive()
    os.environ.update(first.get("secrets", {}))
    execute(first, lambda: _find(operators, first, its_worker), its_worker, 'isolation = "process"')


if __name__ == "__main__":
    main(sys.argv[1:])
