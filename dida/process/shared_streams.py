"""Reads and writes pipes and terminals that other programs use too.

Twisted's `StandardIO` sets O_NONBLOCK, which applies to every process that shares the stream, and outlasts a process
that is killed. These classes leave the flags alone, and block in threads instead. Their callbacks run in the reactor.
"""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Callable
from contextlib import suppress
from threading import Condition, Semaphore, Thread
from typing import Any

from twisted.internet.defer import Deferred, succeed

from dida.process.clock import sleep

CHUNK_SIZE = 65_536
FOREGROUND_INTERVAL = 0.1
"""The seconds between checks of whether this process is in the foreground again.

The checks run while the process is a background job of a shell.
"""


class StreamReader:
    """Reads a descriptor in a thread, and calls `on_data` with each chunk and `on_end` at the end of the input."""

    def __init__(
        self, reactor: Any, descriptor: int, on_data: Callable[[bytes], object], on_end: Callable[[], object]
    ) -> None:
        self._reactor = reactor
        self._descriptor = descriptor
        self._on_data = on_data
        self._on_end = on_end
        self._delivered = Semaphore(0)
        self._is_stopped = False
        _start_thread(self._read)

    def stop(self) -> None:
        """Stop reading, and leave all further input to other programs."""
        self._is_stopped = True

    def _read(self) -> None:
        while data := self._next_chunk():
            self._reactor.callFromThread(self._deliver, data)
            self._delivered.acquire()
        self._reactor.callFromThread(self._deliver, b"")

    def _next_chunk(self) -> bytes:
        while True:
            try:
                select.select([self._descriptor], [], [])
                if self._is_stopped:
                    return b""
                if not is_background_job(self._descriptor):
                    return os.read(self._descriptor, CHUNK_SIZE)
                sleep(FOREGROUND_INTERVAL)  # the input is the shell's, and reading it would stop this process
            except BlockingIOError:  # another program has set O_NONBLOCK, and has read first
                continue
            except OSError:  # the terminal has gone
                return b""

    def _deliver(self, data: bytes) -> None:
        self._delivered.release()
        if self._is_stopped:
            return
        if data:
            self._on_data(data)
        else:
            self._on_end()


class StreamWriter:
    """Writes to a descriptor from a thread, buffering in memory. It calls `on_lost` once the reader has gone."""

    def __init__(self, reactor: Any, descriptor: int, on_lost: Callable[[], object]) -> None:
        self._reactor = reactor
        self._descriptor = descriptor
        self._on_lost = on_lost
        self._changed = Condition()
        self._unwritten = bytearray()
        self._is_lost = False
        self._flushed: Deferred[None] | None = None
        _start_thread(self._write)

    def write(self, data: bytes) -> None:
        """Queue the data, and return at once."""
        with self._changed:
            if not self._is_lost:
                self._unwritten += data
                self._changed.notify_all()

    @property
    def unread(self) -> int:
        """The number of bytes that wait in memory."""
        return len(self._unwritten)

    def watch(self) -> None:
        """Start a thread that notices at once when the reader has gone, instead of at the next write."""
        _start_thread(self._watch)

    def flush(self, timeout: float) -> None:
        """Block until everything is written, for at most `timeout` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: not self._unwritten, timeout)

    def finish(self) -> Deferred[None]:
        """Return a Deferred that fires when everything is written, or the reader has gone."""
        with self._changed:
            if not self._unwritten:
                return succeed(None)
            self._flushed = Deferred()
            return self._flushed

    def _write(self) -> None:
        try:
            while chunk := self._next_chunk():
                try:
                    self._remove(os.write(self._descriptor, chunk))
                except BlockingIOError:  # another program has set O_NONBLOCK
                    select.select([], [self._descriptor], [])
        except OSError:
            self._lose()

    def _next_chunk(self) -> bytearray:
        with self._changed:
            self._changed.wait_for(lambda: self._unwritten or self._is_lost)
            return self._unwritten[:CHUNK_SIZE]

    def _remove(self, count: int) -> None:
        with self._changed:
            del self._unwritten[:count]
            self._changed.notify_all()
            if self._flushed is not None and not self._unwritten:
                self._reactor.callFromThread(self._flushed.callback, None)
                self._flushed = None

    def _watch(self) -> None:
        poller = select.poll()
        poller.register(self._descriptor, 0)
        if any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll()):
            self._lose()

    def _lose(self) -> None:
        with self._changed:
            if not self._is_lost:
                self._is_lost = True
                self._reactor.callFromThread(self._on_lost)
                self._remove(len(self._unwritten))


def is_background_job(terminal: int) -> bool:
    """Return True if a shell has given this process's terminal to another job."""
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:
        return False


def write_if_possible(descriptor: int, line: bytes) -> None:
    """Write a short line, unless the stream is full or closed."""
    with suppress(OSError):
        if select.select([], [descriptor], [], 0)[1]:
            os.write(descriptor, line)


def _start_thread(work: Callable[[], None]) -> None:
    """Start a daemon thread with signals blocked, so that the main thread receives them.

    Only SIGTTIN and SIGTTOU stay unblocked. They stop a background job that uses the terminal.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - {signal.SIGTTIN, signal.SIGTTOU})
    try:
        Thread(target=work, name="stream", daemon=True).start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
