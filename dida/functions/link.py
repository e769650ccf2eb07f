"""What passes between a running attempt and its worker, besides storage calls."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from enum import IntEnum
from typing import Any
from weakref import WeakValueDictionary

from dida.functions.warnings import add_warning, collector
from dida.protocols.wire.results import AttemptId, PutResult

LinkArguments = tuple[int, float, float, str, int, str, str, int]
"""The arguments of `StepLink`, as a worker sends them."""

key_suffix: ContextVar[str] = ContextVar("key_suffix", default="")
"""`dida debug` adds this to the idempotency key, so that no provider takes its calls for those of the real run."""
on_task_error: ContextVar[Callable[[BaseException], None] | None] = ContextVar("on_task_error", default=None)
"""The host of tests sets this to get a task's exception, which the task's framework would otherwise consume."""
_entered: WeakValueDictionary[int, StepLink] = WeakValueDictionary()


def running_steps() -> list[StepLink]:
    """Return the attempts that are running in this process, for a thread that has none in its context."""
    return [link for reference in _entered.valuerefs() if (link := reference()) is not None and not link.ended]


def separate_decimal_context() -> None:
    """Stop sharing the decimal precision: a copy of a `contextvars.Context` still has the same mutable object."""
    decimal.setcontext(decimal.getcontext().copy())


class Durability(IntEnum):
    """What kind of run a step belongs to."""

    PLAIN = 0
    DURABLE = 1
    """Its leader is too old for `dida.functions.live`."""
    LIVE = 2


class StepLink:
    """Connects a running attempt with its worker. Any thread may use it."""

    def __init__(
        self,
        attempt: int = 1,
        started: float = 0.0,
        scheduled: float = 0.0,
        form: str = "",
        durability: int = 0,
        caller: str = "",
        blobs: str = "",
        room: int = 0,
        shape: str = "",
    ) -> None:
        self.room = room
        """The bytes that are left for the step's output on its run's line; 0 if no output may go to the store."""
        self.blobs = blobs
        """The location of the blob store; empty if there is none."""
        self.durability = durability
        self.caller = caller
        """The id of the flow that has called the step's run, if one has."""
        self.emit: Callable[[str, tuple[str, ...]], object] = lambda value, once: None
        """Passes on an item, with the names of the calls of `once` that it is inside, and returns at once."""
        self.attempt = attempt
        self.started = started
        """The start of the run, in seconds since 1970."""
        self.scheduled = scheduled
        """The time of a schedule that the run stands for; 0 if it has none."""
        self.form = form
        """How the step's input was encoded (`dida.functions.signature`)."""
        self.shape = shape
        """How its call was written (`dida.functions.call_shapes`)."""
        self.operator = ""
        self.key_suffix = ""
        self.previous_output = ""
        """The output of the step before this one. It is set only for the abort hooks."""
        self.warnings: list[str] = []
        self.ended = False
        """True once the attempt has ended, or was asked to."""
        self.is_interrupted = False
        """True once the attempt's outcome no longer counts."""
        self.aborted = False
        """True once the worker has stopped waiting for the attempt, and has had the abort hooks called."""
        self.is_unsettled = False
        """True in the abort hooks of an SQL step whose transaction may have committed. A later attempt finds out."""
        self.on_progress: Callable[[float, float | None], object] = lambda done, total: None
        """Passes on the progress that the step reports, and returns at once."""
        self.on_begin: Callable[[float | None, bool], object] = lambda timeout, is_repeatable: None
        self.awaiting_run: Callable[[bool], AbstractContextManager[Any]] = lambda is_assumed: nullcontext()
        """See `dida.worker.runner.sends.Sends.awaiting_run`."""
        self.ending: tuple[str, str] | None = None
        """The kind and the description of an ending that the step's code could not see.

        It is that of an attempt on this worker which had called `on_begin`, or in an epilogue that of the run.
        """
        self.identity: AttemptId | None = None
        """How the ledger knows this attempt. It is None unless the step may record a decision."""
        self.is_sensitive = False
        """True if the run's arguments and results must not be shown."""
        self.retry_id = ""
        """Identifies the latest `dida retry` of the run. It is empty if there was none."""
        self.result: PutResult | None = None
        """A framework's result, which is stored only if this attempt's success is. It needs an `identity`."""
        self.sql_attempt: Any = None
        """What `dida.functions.decisions.sql_attempt` has returned."""
        self.awaited_mark: object = None
        """The mark of an SQL step's function, until the step has called it."""

    @property
    def is_settling(self) -> bool:
        """True if the ledger has launched the step only to settle it (`dida.scheduler.ledger.steps.settlement`)."""
        return self.ending is not None and self.ending[0] in ("cancelled", "failed")

    def enter(self, operator: str) -> None:
        """Begin the attempt in the current context, which must be a copy that is its own."""
        self.operator = operator
        self.key_suffix = key_suffix.get()
        collector.set(self.warn)
        _entered[id(self)] = self
        separate_decimal_context()

    def warn(self, text: str) -> None:
        """Keep a warning for the run."""
        add_warning(self.warnings, f"{self.operator}: {text}")
