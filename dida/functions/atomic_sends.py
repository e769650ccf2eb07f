"""A send is not part of an atomic step's transaction, so it happens on every try, even one that never commits."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

from dida.errors import InvalidValue
from dida.functions.warnings import warn
from dida.protocols.wire.options import option_of
from dida.protocols.wire.runs import Run

if TYPE_CHECKING:
    from dida.protocols.wire.defaults import Defaults

atomic_body: ContextVar[Defaults | None] = ContextVar("atomic_body", default=None)
"""Has the project's defaults while the body of an atomic step runs."""


def check_send(request: Run, has_key: bool) -> None:
    """In an atomic step, warn of a send that each try would repeat, or raise InvalidValue if the defaults say so."""
    defaults = atomic_body.get()
    if defaults is None or has_key or option_of(request, "unique"):
        return
    text = (
        f"an atomic task sends {' '.join(request.operator)} on every try, even one that does not commit:"
        " call both from a workflow with flow.call, or give the send a key or make it unique"
    )
    if defaults.atomic_sends_are_refused:
        raise InvalidValue(text)
    warn(text)
