"""`dida shell`: lines typed to a node, with TLS and a token where they are needed."""

from __future__ import annotations

import sys
from contextlib import suppress

from dida.base.addresses import Address
from dida.client.connections.membership import renewing
from dida.client.connections.sockets import Connection
from dida.errors import Unavailable
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import DEFAULT_DEADLINE

PATIENCE = 9 * DEFAULT_DEADLINE
"""Time-out for one reply, in seconds: a line may have a longer deadline than the default."""


def talk(url: str) -> None:
    """Send each line of standard input to the node at `url`, and print the replies."""
    connection = Connection(Address.parse(url), renewing(Access.given()))
    typed = sys.stdin.isatty()
    if typed:
        with suppress(ImportError):  # Windows has none
            import readline  # noqa: F401 - gives input() its history and editing

        print(f"connected to {url}; help shows the verbs, quit exits")  # noqa: T201
    try:
        while (line := (input("> ") if typed else sys.stdin.readline())) or typed:
            if line.strip():
                for reply in connection.say(line.strip(), PATIENCE):
                    print(reply, flush=True)  # noqa: T201
                if line.strip() == "quit":
                    return
    except EOFError:
        return
    except OSError as problem:
        raise Unavailable(f"lost the connection to {url}: {problem.strerror or problem}") from None
    finally:
        connection.close()
