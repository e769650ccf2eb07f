"""A runner's end of the two pipes to its worker."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from queue import SimpleQueue
from threading import RLock, Thread

from dida.base import decoding
from dida.blobs.stalls import stalls
from dida.protocols.clock import sleep
from dida.protocols.wire import grammar
from dida.worker.runner import messages as m

GATHER = 0.02
"""The seconds for which emitted items and progress gather before they are sent."""


class Flusher:
    """Calls functions a moment later, in a thread that starts when it is first needed."""

    def __init__(self) -> None:
        self._due: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._has_thread = False

    def soon(self, flush: Callable[[], None]) -> None:
        """Call `flush` within GATHER seconds, or at once if no thread can be started."""
        try:
            if not self._has_thread:
                Thread(target=self._work, name="flush", daemon=True).start()
                self._has_thread = True
        except RuntimeError:
            flush()
        else:
            self._due.put(flush)

    def _work(self) -> None:
        while True:
            first = self._due.get()
            sleep(GATHER)
            others = self._due.qsize()
            first()
            del first  # an idle thread must not keep an attempt's values
            for _ in range(others):
                self._due.get()()


class Pipes:
    """Any thread may send, and one thread reads."""

    def __init__(self, reading: int = m.FROM_WORKER, writing: int = m.TO_WORKER) -> None:
        for descriptor in (reading, writing):
            os.set_inheritable(descriptor, False)
            os.set_blocking(descriptor, True)
        self.reading = reading
        self._writing = writing
        self._lock = RLock()
        self._buffer = grammar.LineBuffer(m.MAX_LINE)
        self._early: list[bytes] = []
        self._decode = grammar.decoder_of(m.ToRunner).decode
        self._flusher = Flusher()

    def read_launch(self) -> m.Launch:
        """Wait for the worker's first line. This uses `json`, because paths need not be UTF-8."""
        while not self._early:
            if not (data := os.read(self.reading, 65536)):
                os._exit(1)
            self._early += self._buffer.take(data)
        return decoding.convert(json.loads(self._early.pop(0)), m.Launch)

    def report_stalls(self, launch: m.Launch) -> None:
        """From now on, tell the worker of calls that hang in the blob store."""
        if launch.takes_stalls:
            stalls.report_to(
                lambda stores: self.send(m.Stalled(0, [each.encode(errors="replace").decode() for each in stores]))
            )

    @property
    def has_unread(self) -> bool:
        """True if messages have arrived together with the first line."""
        return bool(self._early)

    def read(self) -> list[m.ToRunner] | None:
        """Wait for more from the worker, and return the messages that are complete. Return None once it has closed."""
        if self._early:
            lines, self._early = self._early, []
        elif data := os.read(self.reading, 262144):
            lines = self._buffer.take(data)
        else:
            return None
        return [self._decode(line) for line in lines]

    def send(self, message: m.Message) -> None:
        """Write a message."""
        data = grammar.to_json(message) + b"\n"
        with self._lock:
            try:
                while data:
                    data = data[os.write(self._writing, data) :]
            except BrokenPipeError:
                os._exit(1)  # the worker is gone

    def soon(self, flush: Callable[[], None]) -> None:
        """See `dida.worker.runner.messages.Channel`."""
        self._flusher.soon(flush)

    def keep_from_children(self, *others: int) -> None:
        """Keep a forked child from answering for this process, and from holding these pipes and the others open."""
        inherited = [self.reading, self._writing, *others]

        def let_go() -> None:
            if not inherited:
                return  # in a child's child, the numbers may stand for other files
            nothing = os.open(os.devnull, os.O_RDWR)
            while inherited:
                os.dup2(nothing, inherited.pop(), inheritable=False)
            os.close(nothing)
            self.after_fork()

        os.register_at_fork(after_in_child=let_go)

    def after_fork(self) -> None:
        """Let a forked child write, to nowhere, although another thread held the lock."""
        self._lock = RLock()
