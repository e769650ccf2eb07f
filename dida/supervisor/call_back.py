"""Answers the call with which a server checks a joining machine's name, before any of its nodes listens."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

from dida.errors import UserError

POLL_INTERVAL = 0.05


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
