"""Lets a node that is about to kill itself send its last events to its monitors, without returning to the reactor.

Another reactor iteration would also serve the node's peers and clients, and write to its disk.
"""

from __future__ import annotations

import select
from collections.abc import Iterable
from typing import Any

from dida.process.clock import monotonic
from dida.protocols.connections import tls
from dida.protocols.line_server import LineServer
from dida.protocols.monitor.readers import LineReader, Reader
from dida.protocols.monitor.recorder import Recorder

POLL_TIME = 0.3
"""The seconds for which the dying node waits for a polling client's next `monitor` request."""
TOTAL_TIME = 0.6


def send_last_events(recorder: Recorder, others: Iterable[LineServer] = ()) -> None:
    """Try to send the remaining events to the monitors, and close their connections. Block for at most `TOTAL_TIME`.

    `others` are further connections to flush and close.
    """
    began = monotonic()
    readers = list(recorder.audience.readers.values())
    for reader in readers:
        _deliver(reader, began + POLL_TIME)

    connections = {*others, *(reader.connection for reader in readers)}
    for connection in connections:
        connection.send_now()
        tls.close(connection.transport)
    unfinished = [tcp for tcp in map(_tcp, connections) if not tcp.doWrite()]  # a slow one must not delay the others
    for tcp in unfinished:
        _write_all(tcp, began + TOTAL_TIME)


def _deliver(reader: Reader, until: float) -> None:
    if isinstance(reader, LineReader):
        reader.finish()
        return
    reader.deliver()
    tcp = _tcp(reader.connection)
    while reader.unread and _wait_for(tcp, select.POLLIN, until):
        if tcp.doRead():
            return  # the connection has ended


def _write_all(tcp: Any, until: float) -> None:
    while _wait_for(tcp, select.POLLOUT, until):
        if tcp.doWrite():
            return  # everything has been sent, or the connection has ended


def _tcp(connection: LineServer) -> Any:
    transport: Any = connection.transport
    return transport.transport if tls.is_secured(transport) else transport


def _wait_for(tcp: Any, event: int, until: float) -> bool:
    """Return True as soon as the socket can be read or written, and False once the time is up."""
    poll = select.poll()
    poll.register(tcp.fileno(), event)
    left = until - monotonic()
    return left > 0 and bool(poll.poll(1000 * left))
