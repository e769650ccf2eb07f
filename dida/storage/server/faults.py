"""The faults that a storage node injects into itself, at the places of `dida.protocols.replication.failpoints`."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

from attrs import define
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from dida.errors import BadRequest, Unavailable, UserError
from dida.protocols.line_server import LineServer
from dida.protocols.monitor.last_events import send_last_events
from dida.protocols.monitor.recorder import Recorder
from dida.protocols.replication.failpoints import CrashAt, Failpoints, check_name, name_of
from dida.protocols.wire.messages import Ok, Reply, Request

MAX_CRASHES = 100
"""The most crashes that may be armed at once."""

_log = Logger("dida.storage.node")


@define(eq=False)
class _Crash:
    """A crash that a pending `crash-at` request has armed."""

    request: CrashAt
    connection: LineServer
    reply: Deferred[Reply]
    reached: int = 0
    """How often its failpoint has been reached."""


class Faults:
    """The failpoints of `--failpoint`, and the crashes that `crash-at` has armed."""

    def __init__(self, failpoints: Failpoints, recorder: Recorder) -> None:
        self.is_armed = bool(failpoints)
        """True if a failpoint or crash may be armed. Otherwise callers may skip `at`."""
        self.before_halt: Callable[[], None] = lambda: None
        """Called before a kill or a pause, to flush the messages that the node has already sent."""
        self._failpoints = failpoints
        self._recorder = recorder
        self._crashes: list[_Crash] = []

    def arm(self, request: CrashAt, connection: LineServer) -> Deferred[Reply]:
        """Set up the crash that `request` asks for, and return a Deferred that fires just before the crash.

        When the connection closes, it cancels the Deferred, which calls off the crash.
        """
        try:
            check_name(request.failpoint)
        except UserError as problem:
            raise BadRequest(str(problem)) from None
        if len(self._crashes) >= MAX_CRASHES:
            raise Unavailable(f"{MAX_CRASHES} crashes are armed already")

        crash = _Crash(request, connection, Deferred(lambda reply: self._disarm(crash)))
        self._crashes.append(crash)
        self.is_armed = True
        return crash.reply

    def _disarm(self, crash: _Crash) -> None:
        self._crashes.remove(crash)
        self.is_armed = bool(self._crashes or self._failpoints)

    def at(self, message: Request, step: str) -> str | None:
        """Trigger the fault that is set for this step in handling `message`, and return its action, if any.

        A kill or a pause happens inside this call.
        """
        name = name_of(type(message), step)
        self._crash_if_due(name)
        return self._hit_failpoint(name)

    def on_processed(self, message: Request) -> str | None:
        """Trigger the `--failpoint` fault for the `reply` step of `message`, and return its action, if any.

        This happens once the message is processed, even if its reply is not ready yet.
        """
        return self._hit_failpoint(name_of(type(message), "reply"))

    def before_reply(self, reply: Reply, message: Request) -> Reply:
        """Kill the process if a crash is due at the message's `reply` step. Otherwise return `reply` unchanged."""
        self._crash_if_due(name_of(type(message), "reply"))
        return reply

    def _crash_if_due(self, name: str) -> None:
        due = []
        for crash in self._crashes:
            if crash.request.failpoint == name:
                crash.reached += 1
                if crash.reached == crash.request.count:
                    due.append(crash)
        if due:
            _log.info("failpoint {name}: kill", name=name)
            self._die(name, due)

    def _hit_failpoint(self, name: str) -> str | None:
        action = self._failpoints.hit(name)
        if action is None:
            return None

        _log.info("failpoint {name}: {action}", name=name, action=action)
        if action == "kill":
            self._die(name, [])
        elif action == "pause":
            self.before_halt()
            os.kill(os.getpid(), signal.SIGSTOP)
        return action

    def _die(self, name: str, due: list[_Crash]) -> None:
        try:
            self._recorder.note_crash(f"crashes at {name}")
            self.before_halt()
            for crash in due:
                crash.reply.callback(Ok())
            send_last_events(self._recorder, [crash.connection for crash in due])
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
