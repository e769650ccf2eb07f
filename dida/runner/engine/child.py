"""The child of an engine's process that runs one version of users' code (see `dida.runner.engine.children`)."""

from __future__ import annotations

import atexit
import json
import os
import socket
import sys
from contextlib import suppress
from functools import partial
from threading import Thread

import msgspec

from dida.chains.texts import MAX_REASON, bounded
from dida.engines import subtasks
from dida.errors import DidaError
from dida.functions.resources import close_resources
from dida.runner.code.by_value import pickle_by_value
from dida.runner.code.loading import LoadingError
from dida.runner.code.source import Code
from dida.runner.engine.children import DONE, Launch
from dida.runner.engine.remote import Task, execute_here, prepare
from dida.runner.process.children import end_children_with_this_process
from dida.runner.process.crashes import watched_import
from dida.runner.process.sandbox import end_with_parent
from dida.runner.single import find_in, flush_streams

NO_SUBTASKS = (
    "a step of a deployment with requirements cannot submit tasks, because they would run without those libraries:"
    " fan out from a flow, or install the libraries on the cluster and remove requirements from [app]"
)


def _serve(code: Code, connection: socket.socket) -> None:
    """Execute the step on a connection from the parent."""
    with connection, connection.makefile("rb") as lines:

        def ask_parent(action: str) -> None:
            connection.sendall(action.encode() + b"\n")
            lines.readline()

        subtasks.parent.set(ask_parent)
        task = msgspec.json.decode(lines.readline(), type=Task)
        with suppress(DidaError):  # the worker has given the step up, or is gone
            execute_here(task, partial(find_in, code, task.step))
        connection.sendall(DONE)


def main() -> None:
    """Load the code, and execute steps until the parent closes its socket."""
    launch = msgspec.convert(json.load(sys.stdin), Launch)
    end_with_parent(launch.parent)
    if launch.source.app:
        end_children_with_this_process()
    control, source = socket.socket(fileno=launch.control), launch.source
    control.set_inheritable(False)
    refusal = NO_SUBTASKS if source.python else ""
    sys.meta_path.insert(0, subtasks.Subtasks(launch.dask_worker, partial(pickle_by_value, source.directory), refusal))
    prepare(shared=False)
    try:
        with watched_import(launch.dump, launch.import_timeout):
            code = source.open()
    except LoadingError as problem:
        flush_streams()
        control.sendall(bounded(str(problem), MAX_REASON).encode(errors="replace"))
        os._exit(1)
    control.sendall(b"\n")
    while descriptors := socket.recv_fds(control, 1, 1)[1]:
        os.set_inheritable(descriptors[0], False)
        Thread(target=_serve, args=(code, socket.socket(fileno=descriptors[0])), daemon=True).start()
    close_resources()
    atexit._run_exitfuncs()
    flush_streams()
    os._exit(0)  # the code may have started threads
