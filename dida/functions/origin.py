"""Tells a sender where it is called from: a step, a flow's code or an SQL step's body.

A run records which run has sent it, so that their pages can link to each other.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from dida.protocols.wire.runs import CallInfo

current_run: ContextVar[str] = ContextVar("current_run", default="")
"""The id of the run whose step executes in this context."""
on_direct_call: ContextVar[Callable[[str], None] | None] = ContextVar("on_direct_call", default=None)
"""Set while a flow's code runs. It gets the name of each operator that is called as a plain function."""
sql_body: ContextVar[Any] = ContextVar("sql_body", default=None)
"""The `db` of the SQL step whose body is running, or None."""
sending: ContextVar[Callable[[], AbstractContextManager[float]]] = ContextVar(
    "sending", default=lambda: nullcontext(0.0)
)
"""Returns the context in which a sender waits for the system. In a step, it stops the timeout.

Its value is the least seconds for which the sender should keep trying.
"""
awaiting_run: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("awaiting_run", default=nullcontext)
"""Returns the context in which a caller waits for another run. A stopping worker must know of that wait."""


def with_origin(call: CallInfo | None) -> CallInfo | None:
    """Return the call with the current run as its sender. Outside a step, it is unchanged."""
    run = current_run.get()
    return replace(call or CallInfo(), sent_by=run) if run else call
