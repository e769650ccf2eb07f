"""Stops the supervisor of a directory from another process."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dida.addresses import Address
from dida.errors import DidaError, Unavailable, UserError
from dida.project.state import read_state, running_pid
from dida.protocols.clock import monotonic, sleep
from dida.supervisor.reporter import Reporter

if TYPE_CHECKING:
    from dida.supervisor.control import Control

STOP_TIMEOUT = 120.0
"""Seconds for a system to stop: longer than its nodes and its PCS may take, one after the other."""
DISCARDED = "this system was memory-only: its records and runs are discarded"


def interrupt(number: int, frame: object) -> None:
    """Handle the signal that stops a supervisor. A repeated SIGTERM must not interrupt the stop itself."""
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    raise KeyboardInterrupt


def _control_of(folder: Path, reporter: Reporter) -> Control | None:
    from dida.supervisor.control import Control

    with suppress(DidaError, UserError, OSError):
        state = read_state(folder)
        if state is not None and state.pcs:
            return Control(Address.parse(state.pcs), state.tls, reporter)
    return None


def _is_cluster_member(folder: Path) -> bool:
    with suppress(DidaError, UserError, OSError):
        state = read_state(folder)
        return state is not None and bool(state.fixed.get("[cluster]"))
    return False


def _must_finish(control: Control, is_hurried: bool) -> bool:
    """Return True while the system waits for its workers' steps, and say so."""
    with suppress(DidaError):
        workers = [
            each for each in control.table(patient=False).nodes if each.role == "worker" and each.state == "ready"
        ]
        return sum(control.is_finishing(each, is_hurried) for each in workers) > 0
    return False


def stop_system(folder: Path, reporter: Reporter) -> None:
    """End the `dida up` that holds a directory, and wait for that."""
    control = _control_of(folder, reporter)
    is_hurried = not _is_cluster_member(folder)
    signalled = False
    give_up = monotonic() + STOP_TIMEOUT
    next_look = monotonic() + 1
    while (pid := running_pid(folder)) is not None:
        if control is not None and monotonic() > next_look:
            if _must_finish(control, is_hurried):
                give_up = monotonic() + STOP_TIMEOUT
            next_look = monotonic() + 1
        if monotonic() > give_up:
            raise Unavailable(f"process {pid} has not ended after {STOP_TIMEOUT:g} s")
        if pid and not signalled:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
            signalled = True
        sleep(0.05)  # it is not our child, so we cannot wait for it
    if control is not None:
        control.close()
