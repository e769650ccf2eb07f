"""The verbs of the scheduler's clients (start a run, read its result, list runs and workers, cancel), and of workers'.

The verbs between the scheduler and its workers are in `dida.chains.messages`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec
from msgspec.structs import force_setattr

from dida.permissions import Permission
from dida.records import MAX_OPERATORS, is_class_name
from dida.wire.messages import Name, Request, Seconds, Timestamp

STATES = GOING_ON, DONE, FAILED = "going on", "done", "failed"
"""The states of a run."""

MAX_DEADLINE = 86_400
"""The longest deadline of a run, in seconds."""

Operators = Annotated[tuple[Name, ...], msgspec.Meta(min_length=1, max_length=MAX_OPERATORS)]
ClientId = Annotated[str, msgspec.Meta(max_length=200)]
"""A name that a client gives; empty if it gives none."""
TRACE_PARENT = r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}"
"""The form of a trace's name (https://www.w3.org/TR/trace-context/#traceparent-header)."""
TraceParent = Annotated[str, msgspec.Meta(pattern=f"^({TRACE_PARENT})?$", description="W3C traceparent, or empty")]


def final_phase(state: str, reason: str) -> str:
    """Return the phase of a run that has ended: done, failed or cancelled."""
    return "cancelled" if reason.partition(",")[0] == "cancelled" else state


class Run(Request, frozen=True):
    usage: ClassVar[str] = "run INPUT OPERATOR…"
    about: ClassVar[str] = (
        "start a chain: ok RUN; {after: TS, id: S, application: NAME, wait: s, run_deadline: s}; an id starts one run"
    )
    permission: ClassVar[Permission] = Permission.RUNNER
    input: str
    operator: Operators
    after: Timestamp = {}
    id: Name | None = None
    """The client's id for the run."""
    retry: bool = True
    """False: the client promises that it sends this id for the first time (saves asking workers and storage nodes)."""
    application: ClientId = ""
    mark: bool = False
    """True: the reply has `"repeated": true` if the id was known. Without it a repeated line gets the same reply."""
    wait: Seconds = 0.0
    """Seconds to wait for the run's end: the reply is then that of `result`."""
    traceparent: TraceParent = ""
    """Of the client's trace (W3C Trace Context): operators find it in their meta record."""
    run_deadline: Annotated[float, msgspec.Meta(ge=0.001, le=MAX_DEADLINE)] | None = None
    """Seconds in which the whole run must end, waiting included; None: the scheduler's default applies."""
    client: ClientId = ""
    """The sender's session. Updates in `after` that are lost fail only one run of each client."""

    def __post_init__(self) -> None:
        force_setattr(self, "deadline", max(self.deadline, self.wait))


class Result(Request, frozen=True):
    usage: ClassVar[str] = "result RUN"
    about: ClassVar[str] = "ok done OUTPUT or ok failed REASON once it has ended; {timeout: seconds} to wait"
    run: Name
    timeout: Seconds | None = None
    detail: bool = False
    """True: the reply `timed-out` has the steps that have ended by then, and `ok` the beginnings of `values`, as far as
    they have travelled with the run, its `start`, and the `traceback` of an operator that has raised."""

    def __post_init__(self) -> None:
        if self.timeout is not None:
            force_setattr(self, "deadline", self.timeout)

    permission: ClassVar[Permission] = Permission.VIEWER


class ListRuns(Request, frozen=True):
    usage: ClassVar[str] = "runs"
    about: ClassVar[str] = (
        "the runs, newest first; {limit, state, operator, application, since, record: KEY, from: RUN}"
    )
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 1000
    state: str | None = None
    operator: Name | None = None
    """Runs whose chain has this operator."""
    application: ClientId | None = None
    """Runs of this application; empty: runs without an application's name."""
    since: Annotated[float, msgspec.Meta(ge=0)] | None = None
    """Runs that began at this time or later, in seconds since 1970 on the scheduler's clock."""
    record: str | None = None
    """Runs that have changed the record with this key; each then has the versions that it `wrote`."""
    from_: Annotated[str, msgspec.Meta(max_length=200)] = ""
    """The run to begin with; empty: the newest."""

    def __post_init__(self) -> None:
        if self.state not in (None, *STATES):
            raise ValueError(f"unknown state {self.state!r}: expected {', '.join(STATES)}")
        if self.operator is not None and not is_class_name(self.operator):
            raise ValueError(f"operator {self.operator!r} is not a class name")

    permission: ClassVar[Permission] = Permission.VIEWER


class Changes(Request, frozen=True):
    usage: ClassVar[str] = "changes [NUMBER]"
    about: ClassVar[str] = "wait for runs that changed after change NUMBER; without it, the newest"
    permission: ClassVar[Permission] = Permission.VIEWER
    number: Annotated[int, msgspec.Meta(ge=0)] | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 500


class Cancel(Request, frozen=True):
    usage: ClassVar[str] = "cancel RUN"
    about: ClassVar[str] = "cancel a run; its writes remain"
    run: Name
    permission: ClassVar[Permission] = Permission.RUNNER


class ListWorkers(Request, frozen=True):
    usage: ClassVar[str] = "workers"
    about: ClassVar[str] = "the workers and how many operators each executes"
    permission: ClassVar[Permission] = Permission.VIEWER


class Drain(Request, frozen=True):
    usage: ClassVar[str] = "drain"
    about: ClassVar[str] = "finish the accepted steps, accept no more, then shut down; {within: seconds}"
    within: Seconds = 120.0
    """Time after which unfinished steps are left to other workers, in seconds."""
    permission: ClassVar[Permission] = Permission.ADMIN


class ListOperators(Request, frozen=True):
    usage: ClassVar[str] = "operators"
    about: ClassVar[str] = "the operators that this worker finds, and their files; {detail: true}: functions' schemas"
    detail: bool = False
    permission: ClassVar[Permission] = Permission.VIEWER
