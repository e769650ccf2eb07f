"""A step in a process of an engine, which calls `execute` there with a text that the step's worker has made.

The text has the operator's files, its input, and where the worker is. The process connects to the worker: that has the
connections to the storage, and the ids of the run's updates. So a call from here is the run's like any other, and is
refused once the worker has given the step up. What the operator prints is sent with its next call, or after a second.

Only the operators of a worker's own folder share that process. An application or a deployment is downloaded from the
worker, and gets an interpreter to itself: a process that Ray keeps for that version, or else a child
(`engine_runners`).
"""

from __future__ import annotations

import os
import platform
from base64 import b64decode
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from threading import Lock, Thread
from typing import Any
from weakref import WeakSet

import msgspec

from dida import __version__
from dida.addresses import Address
from dida.chains.messages import StepCall
from dida.chains.texts import MAX_REASON, bounded
from dida.client.sockets import Connection
from dida.errors import BAD_REQUEST, DidaError, Unavailable
from dida.protocols.clock import sleep
from dida.runner.code.by_value import pickle_by_value
from dida.runner.code.loading import load
from dida.runner.code.source import Code, file_variables
from dida.runner.code.unpacked import Unpacked
from dida.runner.engine.bundles import CodeVersion
from dida.runner.engine.children import EngineRunners, NotStarted, unpacked
from dida.runner.printing import Printed, Streams
from dida.runner.single import execute as execute_task
from dida.runner.single import find_in
from dida.security.client import Access
from dida.wire.bundles import unpack
from dida.wire.messages import Error, Ok, Reply, expect_ok

SPARE = 5.0
"""Time for the worker's reply beside the deadline of a storage call, in seconds."""
PRINTED_EVERY = 1.0
"""Interval at which what operators print is sent, in seconds."""


class Home(msgspec.Struct, frozen=True, kw_only=True):
    """The worker that a step belongs to."""

    id: str
    address: str
    ticket: str
    """Allows the storage calls of one step, until it has ended; or only to look whether the worker is there."""
    authority: str = ""
    """The certificate by which its own is judged; empty: no TLS."""
    cluster: str = ""

    def connect(self) -> Connection:
        """Connect to it. Raises DidaError."""
        return Connection(Address.parse(self.address), Access.by(self.authority, self.cluster))


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """One step."""

    home: Home
    files: Mapping[str, bytes]
    """The operator's file and those that it may import, by their names in the folder."""
    step: Mapping[str, Any]
    """As a separate process gets it (`dida.runner.single`)."""
    shared: bool = False
    """True if the process also runs other programs' tasks."""
    code: CodeVersion | None = None
    """In place of `files`."""


def versions() -> str:
    """Return what must be the same on both sides."""
    major, minor, _ = platform.python_version_tuple()
    return f"Python {major}.{minor} and DIDA {__version__}"


def look(text: str) -> str:
    """Return why this process can't execute steps for the worker that the text describes; empty if it can."""
    home = msgspec.json.decode(text, type=Home)
    try:
        connection = home.connect()
        try:
            reply = connection.ask(StepCall(home.ticket, begin=versions()), SPARE)
        finally:
            connection.close()
    except DidaError as problem:
        return f"can't reach {home.id}: {problem}"
    if isinstance(reply, Error) and reply.code == BAD_REQUEST:
        return " ".join(reply.words)
    return f"finds another node at {home.address} than {home.id}" if isinstance(reply, Error) else ""


def execute(text: str) -> None:
    """Execute a step, unless it has begun elsewhere. The outcome goes to its worker; DidaError if that is gone."""
    task = msgspec.json.decode(text, type=Task)
    if task.code is None:
        prepare(task.shared)
        with ExitStack() as stack:
            execute_here(task, lambda: _load(task, stack.enter_context(_unpacked.folder(task.files))))
    elif task.shared or task.code.has_requirements or not _own.claim(task.code.version):
        _execute_in_child(task, task.code, text)
    else:
        _own.execute(task, task.code)


def _load(task: Task, folder: str) -> type[Any]:
    return load(folder, tuple(task.step["module"]), task.step["operator"])[0]


def execute_here(task: Task, find: Callable[[], type[Any]]) -> None:
    """Execute a step in this process, unless it has begun elsewhere. `find` returns its class. Raises DidaError."""
    printed = Printed()
    worker = _Connected(task, printed)
    if not worker.begin():
        return
    printing = printed.enter()
    try:
        execute_task(task.step, find, worker, "an engine")
    except OSError as problem:
        worker.end(failed=f"was not executed: its files can't be used there: {problem}")
    finally:
        printed.leave(printing)
        worker.close()


def _execute_in_child(task: Task, code: CodeVersion, text: str) -> None:
    with _creating:
        runners = _runners()
    with closing(_Connected(task, Printed())) as worker:
        try:
            runners.execute(code, text, partial(worker.download, code), worker.keep_waiting)
        except NotStarted as problem:
            if worker.begin():  # else the child had begun it
                worker.end(failed=bounded(f"could not be loaded on the cluster: {problem}", MAX_REASON))


class _OwnVersion:
    """The version that this process has imported itself. Ray runs one task at a time in it."""

    def __init__(self) -> None:
        self._version = ""
        self._code: Code | None = None

    def claim(self, version: str) -> bool:
        """Return True unless the process has another version."""
        self._version = self._version or version
        return self._version == version

    def execute(self, task: Task, code: CodeVersion) -> None:
        """Execute a step of that version. Raises DidaError."""
        prepare(shared=False)
        if self._code is not None and os.path.isdir(self._code.path):
            execute_here(task, partial(self._find, task, self._code))
            return
        if self._code is not None:  # a cleaner of temporary files has taken it
            os._exit(1)
        with closing(_Connected(task, Printed())) as worker:
            files = unpack(worker.download(code))
        opened = False

        def open_and_find() -> type[Any]:
            nonlocal opened
            source, opened = unpacked(code.version, files), True
            os.environ.update(file_variables(source.app, os.curdir))
            self._code = source.open()
            return self._find(task, self._code)

        try:
            execute_here(task, open_and_find)
        finally:
            if opened and self._code is None:  # it is half imported: Ray starts another process for the next step
                os._exit(1)

    def _find(self, task: Task, code: Code) -> type[Any]:
        kind = find_in(code, task.step)
        pickle_by_value(code.path)
        return kind


class _Connected:
    """The worker, by a connection of this step."""

    def __init__(self, task: Task, printed: Printed) -> None:
        self._ticket = task.home.ticket
        self._deadline = float(task.step["deadline"])
        self._printed = printed
        self._asking = Lock()
        self._connection = task.home.connect()
        self._closed = False
        _connected.add(self)

    def begin(self) -> bool:
        """Return True if this process is to execute the step."""
        with self._asking:
            reply = self._say(begin=versions())
        if isinstance(reply, Error):
            self.close()
        return not self._closed

    def download(self, code: CodeVersion) -> bytes:
        """Return the step's bundle. Raises DidaError."""
        return b"".join(b64decode(self._before_begin(part=index).words[0]) for index in range(code.parts))

    def keep_waiting(self) -> None:
        """Tell the worker that the step's code is being prepared. Raises DidaError if the step has ended."""
        self._before_begin()

    def _before_begin(self, part: int | None = None) -> Ok:
        with self._asking:
            return expect_ok(self._say(preparing=True, part=part))

    def ask(self, **members: Any) -> dict[str, Any]:
        """Make a storage call."""
        with self._asking:
            reply = self._say(**members)
        return {"error": reply.code, "words": reply.words} if isinstance(reply, Error) else dict(reply.object)

    def end(self, **members: Any) -> None:
        """Send the outcome."""
        with self._asking:
            self._say(end=members)

    def tell_printed(self) -> None:
        """Send what was printed lately, unless a call is under way, which does so, too."""
        if not self._printed.empty and self._asking.acquire(blocking=False):
            try:
                with suppress(DidaError):
                    self._say()
            finally:
                self._asking.release()

    def _say(self, **members: Any) -> Reply:
        if self._closed:
            raise Unavailable("the connection to this step's worker is lost")
        request = StepCall(self._ticket, printed=self._printed.take(), deadline=self._deadline, **members)
        try:
            return self._connection.ask(request, self._deadline + SPARE)
        except BaseException:
            self.close()  # the reply may still come, and no other call must get it
            raise

    def close(self) -> None:
        """Close the connection: for the worker this is the end of the try."""
        self._closed = True
        self._connection.close()


_unpacked = Unpacked()
_connected: WeakSet[_Connected] = WeakSet()
_own = _OwnVersion()
_runners = cache(EngineRunners)
_creating = Lock()


@cache
def prepare(shared: bool) -> None:
    """Let what operators print go to their steps, and let them spread their functions over the cluster.

    These go as text, too: the other processes do not have the files. A child that an operator forks has no worker.
    """
    Streams().start(shared)
    Thread(target=_tell_printed, daemon=True).start()
    os.register_at_fork(after_in_child=_let_go)
    pickle_by_value()


def _tell_printed() -> None:
    while True:
        sleep(PRINTED_EVERY)
        for worker in list(_connected):
            worker.tell_printed()


def _let_go() -> None:
    for worker in list(_connected):
        worker.close()
