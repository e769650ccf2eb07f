"""Redirects `connect()` to a test's own system, or warns when a test connects to a real system.

The pytest plugin fills in `session`. Nothing here imports pytest or `dida.testing`, since every client uses this
module.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from typing import Any

from dida.errors import UserError


class Session:
    """What the clients of this process know about pytest's session."""

    def __init__(self) -> None:
        self.connects_to_test = False
        """True if pytest's configuration has `dida_connect = test`."""
        self.uses_fixture = False
        """True throughout a test that uses the `dida_client` fixture, even while earlier fixtures are set up."""
        self.notices: set[str] = set()
        """The warnings about real connections that were logged since the last test ended.

        Each line of code that connects adds at most two.
        """


session = Session()


def redirected_client(urls: Sequence[str]) -> Any:
    """Return the test client whose system `connect` must use, or None if `connect` may use a real system.

    The test client is a `LocalClient`. Raises UserError if a test system is required but none is open.
    """
    from dida.client.connections.driver import is_debugging, open_test_client  # the pytest plugin does without

    if is_debugging():  # `dida debug` answers every client itself
        return None

    client = open_test_client()
    if session.connects_to_test and not urls:
        if client is None:
            raise UserError(
                "connect() finds no open test system, which dida_connect = test requires:"
                " add the dida_client fixture to the test or fixture that connects, or pass the URL of a real system"
            )
        return client

    if client is not None or session.uses_fixture:
        caller = sys._getframe(1)
        caller = caller.f_back or caller
        _announce(f"{caller.f_code.co_filename} line {caller.f_lineno}", bool(urls))
    return None


def _announce(place: str, has_urls: bool) -> None:
    advice = "set dida_connect = test in pytest's configuration"
    if has_urls:
        advice = f"unless you mean that, pass no URL, and {advice}"
    text = f"dida.connect() in {place} uses a real system, and not that of dida_client: {advice}"

    # A warning would fail the test under `-W error`.
    logging.getLogger("dida.testing").warning("%s", text)
    session.notices.add(text)
