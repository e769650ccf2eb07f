"""Retries slow joins, and answers the connection with which a server verifies a joining machine's host name.

The server connects before any of the machine's nodes is listening.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

from dida.errors import DidaError, TimedOut, Unavailable, UnknownOutcome, UserError, plain
from dida.process.clock import monotonic, sleep
from dida.process.slowdown import stretched
from dida.protocols.wire.servers import CHANGE_TIMEOUT
from dida.supervisor.progress import WaitingNotice
from dida.supervisor.reporter import Reporter

POLL_INTERVAL = 0.05
RETRY_INTERVAL = 1.0
RETRY_PERIOD = 30.0
"""The seconds for which `dida join` waits for DNS or a firewall to catch up with a new machine."""
SLOW_ATTEMPT = 1.0
"""The seconds that a failed attempt to join must have taken to count as a timeout, and not as a refusal."""
UNFINISHED_PERIOD = 120.0
"""Seconds for which `dida join` retries slow attempts, when the server may have begun the join without finishing it."""


@contextmanager
def answering(address: str, port: int) -> Iterator[str]:
    """Yield a nonce, and meanwhile send it to whoever connects to the port. Raises UserError."""
    nonce = secrets.token_hex(16)
    finished = Event()
    try:
        listener = socket.create_server((address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    except OSError as error:
        raise UserError(f"cannot listen on port {port} ({error.strerror}): stop what listens there") from None

    def serve() -> None:
        while not finished.is_set():
            with suppress(OSError), listener.accept()[0] as connection:  # the server reports a call that has failed
                connection.sendall(nonce.encode())

    with listener:
        listener.settimeout(POLL_INTERVAL)
        thread = Thread(target=serve, name="call back", daemon=True)
        thread.start()
        try:
            yield nonce
        finally:
            finished.set()
            thread.join()


def retry_while_slow(join: Callable[[], None], reporter: Reporter) -> None:
    """Call `join`, and retry it for a limited time while it fails because the server is slow. Raises DidaError.

    A failure in less than `SLOW_ATTEMPT` seconds is not retried, nor is a server's failure to connect back.
    """
    notice = WaitingNotice(reporter)
    first_attempt = monotonic()
    while True:
        began = monotonic()
        try:
            return join()
        except (Unavailable, TimedOut, UnknownOutcome) as problem:
            period = stretched(UNFINISHED_PERIOD if _is_unfinished(problem) else CHANGE_TIMEOUT)
            is_late = monotonic() - began >= SLOW_ATTEMPT and "waiting_for" not in problem.object
            if not is_late or monotonic() >= first_attempt + period:
                raise
        notice.show(f"for the server, which is slow, for up to {period:g} s in all")


def _is_unfinished(problem: DidaError) -> bool:
    return isinstance(problem, UnknownOutcome) or bool(problem.object.get("pending"))


def retry_until_reached(join: Callable[[bool], None], reporter: Reporter) -> None:
    """Call `join`, and retry while the server cannot connect back to this machine. Raises DidaError.

    The argument of `join` says whether that connection is required. After `RETRY_PERIOD`, `join` is called with False,
    and a warning is printed if that succeeds. A new server cannot join without the connection.
    """
    notice = WaitingNotice(reporter)
    deadline = None
    while True:
        try:
            retry_while_slow(lambda: join(True), reporter)
            return
        except Unavailable as problem:
            awaited = problem.object.get("waiting_for")
            deadline = deadline or monotonic() + RETRY_PERIOD
            if not awaited:
                raise
            if monotonic() >= deadline:
                retry_while_slow(lambda: join(False), reporter)
                reporter.warn(f"this machine has joined, but is of no use while {plain(problem)}")
                return
        notice.show(f"for {awaited}, for up to {RETRY_PERIOD:g} s in all")
        sleep(RETRY_INTERVAL)
