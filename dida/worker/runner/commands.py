"""Runs remote commands and shutdown announcements in background threads of the application's process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from threading import Lock, Thread

from dida.process.clock import monotonic
from dida.protocols.wire.control import MAX_JSON_CHARACTERS
from dida.worker.runner import messages as m
from dida.worker.runner.code.lifecycle import Lifecycle

MAX_WAITING_COMMANDS = 100
TOO_MANY = f"was not run: {MAX_WAITING_COMMANDS} commands are waiting behind a slow one"


def announce_stop(channel: m.Channel, message: m.Stopping, announce: Callable[[], None]) -> None:
    """Call `announce` in a new thread, and then acknowledge the worker's shutdown message.

    If no thread can be started, do both in the calling thread.
    """

    def work() -> None:
        try:
            announce()
        finally:
            channel.send(m.Answered(message.id, None))

    try:
        Thread(target=work, name="stopping", daemon=True).start()
    except RuntimeError:  # there are no more threads, and a step may be waiting for this
        work()


class CommandThread:
    """Runs remote commands one at a time in a background thread.

    The thread exists only while there are commands, so that a parent process is otherwise safe to fork. Call the
    methods from the thread that reads the worker's messages.
    """

    def __init__(self, channel: m.Channel, lifecycle: Lifecycle) -> None:
        self._channel = channel
        self._lifecycle = lifecycle
        self._lock = Lock()
        self._waiting: deque[m.Command] = deque()
        self._thread: Thread | None = None
        self._is_working = False
        self._began = 0.0

    def submit(self, command: m.Command) -> None:
        """Run a command after the earlier ones. It is answered by `Answered` or `Refused`."""
        with self._lock:
            if len(self._waiting) >= MAX_WAITING_COMMANDS:
                self._channel.send(m.Refused(command.id, TOO_MANY))
                return
            if not self._is_working:
                thread = Thread(target=self._work, name="commands", daemon=True)
                try:
                    thread.start()
                except RuntimeError:
                    self._channel.send(m.Refused(command.id, "was not run: there are no more threads (ulimit -u)"))
                    return
                self._thread = thread
                self._is_working = True
                self._began = monotonic()
            self._waiting.append(command)

    def has_ended(self, patience: float) -> bool:
        """Wait briefly for the command thread to exit, and return True if no command is running.

        The wait ends at the latest `patience` seconds after the thread started.
        """
        if self._thread is None:
            return True
        self._thread.join(max(0.0, self._began + patience - monotonic()))
        return not self._thread.is_alive()

    def _work(self) -> None:
        while (command := self._next()) is not None:
            self._channel.send(self._answer(command))

    def _next(self) -> m.Command | None:
        with self._lock:
            self._is_working = bool(self._waiting)
            return self._waiting.popleft() if self._waiting else None

    def _answer(self, command: m.Command) -> m.Message:
        try:
            reply = self._lifecycle.on_command(command.name, command.arguments)
        except BaseException as problem:  # noqa: BLE001 - it is the author's code: SystemExit, too
            return m.Refused(command.id, f"raised {type(problem).__name__}")
        if reply is None:
            return m.Refused(command.id, "was not run: the application takes no commands")
        if len(reply) > MAX_JSON_CHARACTERS:
            return m.Refused(
                command.id, f"has run, but its reply exceeds {MAX_JSON_CHARACTERS:,} characters: return less"
            )
        return m.Answered(command.id, {"reply": reply})
