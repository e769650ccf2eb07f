"""The verbs of the scheduler's clients (start a run, read its result, list runs and workers, cancel), and of workers'.

The verbs between the scheduler and its workers are in `dida.protocols.wire.chains`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from operator import attrgetter
from typing import Annotated, ClassVar, Literal, NamedTuple, Self, get_args

import msgspec
from msgspec.structs import force_setattr, replace

from dida.base.arguments import MAX_ARGUMENTS
from dida.base.permissions import Permission
from dida.base.records import MAX_OPERATORS, is_operator_name
from dida.protocols.wire.call_ids import RepeatableChange
from dida.protocols.wire.messages import Name, Request, Seconds, Timestamp
from dida.protocols.wire.options import MAX_DEADLINE as MAX_DEADLINE
from dida.protocols.wire.options import MAX_DELAY as MAX_DELAY
from dida.protocols.wire.options import ClientId as ClientId
from dida.protocols.wire.options import Deadline as Deadline
from dida.protocols.wire.options import Delay as Delay
from dida.protocols.wire.options import Priority, RunOptions, Tags, add_fields, sent

STATES = GOING_ON, DONE, FAILED = "going on", "done", "failed"
"""The states of a run."""

Phase = Literal["queued", "running", "waiting", "parked", "compensating", "done", "failed", "cancelled"]
PHASES: tuple[str, ...] = get_args(Phase)

COMPENSATION, EPILOGUE = "compensation", "epilogue"
"""The `purpose` of a run that cleans up after another. An epilogue is a failure hook, or records a task's ending."""

Operators = Annotated[tuple[Name, ...], msgspec.Meta(min_length=1, max_length=MAX_OPERATORS)]
TRACE_PARENT = r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}"
"""The form of a trace's name (https://www.w3.org/TR/trace-context/#traceparent-header)."""
TraceParent = Annotated[str, msgspec.Meta(pattern=f"^({TRACE_PARENT})?$", description="W3C traceparent, or empty")]

CauseId = Annotated[
    str, msgspec.Meta(pattern="^[0-9a-f]{4,8}$", description="4 to 8 digits of an id from dida failures")
]

_durable_options = attrgetter(*(option.member for option in sent(RunOptions).values() if option.durable))


MAX_SUMMARY = 200
MAX_CARRIED = 100
MAX_SHAPE = 40 * 1024
EMPTY_SHAPE = "[0]"
"""The shape of a call without arguments."""
SENT_BY = "sent-by/"
"""An idempotency key that goes on with a run's id and a slash need not hold beyond the end of that run."""
OUTBOX_KEY = "dida-outbox-5c1e9a7f/"
"""The prefix of an outbox row's idempotency key. The id of its run follows from the key alone.

The arbitrary digits keep it apart from the keys that applications already use.
"""
OUTBOX_SUFFIX = "sql"
"""The end of that id. No other kind of id has the same length."""
OUTCOME_DROPPED = (
    "its result is no longer kept, because it was too old or others needed the room"
    " (a scheduler has more with a blob store, --overflow-size and --keep-runs)"
)
TASK_ID = "task_id"
"""The tag with the id that a framework has given to a run. Several runs may share one."""
MAP_TAG = "map"
KEY_ORDER = "(the order of a dictionary's keys counts too)"
EARLIER = "earlier"
"""The member of a reply with the phase of a run that an earlier start of its map has left. It is empty for others."""


class Input(NamedTuple):
    """The encoded arguments of a call. Pass it on whole: its text alone is ambiguous, and sets all unset fields."""

    text: str
    form: str = ""
    shape: str = ""


class CallInfo(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a Python caller knows about the functions that it calls. It is not part of a run's identity."""

    form: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """How the input was encoded (`dida.functions.signature`)."""
    files: Annotated[dict[str, ClientId], msgspec.Meta(max_length=MAX_OPERATORS)] = {}
    """By operator name, the end of the path of the file that defines it."""
    summary: Annotated[str, msgspec.Meta(max_length=MAX_SUMMARY)] = ""
    """What lists show in place of the input."""
    awaits_operator: bool = False
    """True if the run waits while no worker knows its operator, and is neither refused nor failed."""
    epilogue: ClientId = ""
    """An operator that gets the input if the run ends behind its step's back
    (`dida.scheduler.ledger.queueing.epilogues`)."""
    ending: tuple[str, str] | None = None
    """For an epilogue, and for a step that is being settled, the kind of ending and its description."""
    arguments: Annotated[str, msgspec.Meta(max_length=MAX_ARGUMENTS)] = ""
    """A task's arguments as in a call, without the values that its sender has hidden."""
    sent_by: ClientId = ""
    """The run whose step has sent this one."""
    full_name: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """Identifies a durable run's only operator if its name changes. Workers list it as a name, or as an alias."""
    sensitive: bool = False
    """True if the run's arguments and results must not be shown (`dida.protocols.wire.sensitive`)."""
    carries: Annotated[tuple[ClientId, ...], msgspec.Meta(max_length=MAX_CARRIED)] = ()
    """Other operators whose arguments are in the input. A full list counts as having a sensitive one, if any exists."""
    shape: Annotated[str, msgspec.Meta(max_length=MAX_SHAPE)] = ""
    """How the call was written (`dida.functions.call_shapes`). Releases up to 0.7 send none, and ignore it."""
    map: ClientId = ""
    """For an item of `task.map`, the map's key or a generated id. The reply then has the member EARLIER.

    Releases up to 0.9 ignore it.
    """
    map_start: ClientId = ""
    """Identifies one start of a map that has a key."""

    def vouches_for(self, operator: str) -> bool:
        """Return True if the operator's name cannot be misspelt, so a durable run waits for a worker that has it.

        Only a sender that has the function knows its file or its full name.
        """
        return self.awaits_operator or bool(self.full_name) or operator in self.files


def shown_tags(tags: Mapping[str, str], call: CallInfo | None) -> Mapping[str, str]:
    """Return a run's own tags together with that of its map, which takes none of their places and gives way to them."""
    return {MAP_TAG: call.map, **tags} if call is not None and call.map else tags


class Continuation(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a step changes for its later attempts. These count as new work, so its records of `once` are dropped."""

    input: str
    queue: ClientId = ""
    priority: Priority | None = None
    is_failure: bool = False
    """True if the attempt has failed, as with Celery's retry. The next one then prefers another worker."""
    expires: bool = False
    """True if the next attempt must begin by some time, and so cannot wait for such a worker."""


def is_outbox_run(id: str) -> bool:
    """Return True for the id of a run that comes from an outbox row, and so may not have been sent yet."""
    return re.fullmatch(f"r0-[0-9A-Za-z]{{14}}{OUTBOX_SUFFIX}", id) is not None


def final_phase(state: str, reason: str) -> str:
    """Return the phase of a run that has ended: done, failed or cancelled."""
    return "cancelled" if reason.partition(",")[0] == "cancelled" else state


class EarlierEncoding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a call would have been stored while its task had only its first parameter."""

    ids: Annotated[tuple[Name, ...], msgspec.Meta(max_length=4)]
    forms: Annotated[tuple[str, ...], msgspec.Meta(max_length=8)]
    """The forms under which such an input is the argument of that parameter."""

    def matches(self, run: str, call: CallInfo | None) -> bool:
        """Return True if a stored run is that call."""
        return run.startswith(self.ids) and (call.form if call else "") in self.forms


class Run(Request, frozen=True):
    usage: ClassVar[str] = "run INPUT OPERATOR…"
    about: ClassVar[str] = (
        "start a chain: ok RUN; {id, after, application, wait, run_deadline, durable, queue, priority, delay}"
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
    run_deadline: Deadline | None = None
    """Seconds in which the whole run must end, waiting included; None: the scheduler's default applies."""
    client: ClientId = ""
    """The sender's session. Updates in `after` that are lost fail only one run of each client."""
    durable: bool = False
    """True: it is acknowledged once it is in the replicated store."""
    add_fields(vars(), RunOptions)
    call: CallInfo | None = None
    earlier: EarlierEncoding | None = None
    """It counts only if `id` is in use. Releases up to 0.10 ignore it."""

    def __post_init__(self) -> None:
        force_setattr(self, "deadline", max(self.deadline, self.wait))
        if any(_durable_options(self)):
            force_setattr(self, "durable", True)


class Result(Request, frozen=True):
    usage: ClassVar[str] = "result RUN"
    about: ClassVar[str] = "ok done OUTPUT or ok failed REASON once it has ended; {timeout: seconds} to wait"
    run: Name
    timeout: Seconds | None = None
    detail: bool = False
    """True: the reply `timed-out` has the steps that have ended by then, and `ok` the beginnings of `values`, as far as
    they have travelled with the run, and its `start`. It adds when a durable run `began`, and the failed `attempt`."""
    others: bool = False
    """True: if `run` is a number that several runs have, reply with their ids instead: `ok {run, others, matches}`."""

    def __post_init__(self) -> None:
        if self.timeout is not None:
            force_setattr(self, "deadline", self.timeout)

    permission: ClassVar[Permission] = Permission.VIEWER


class ListRuns(Request, frozen=True):
    usage: ClassVar[str] = "runs"
    about: ClassVar[str] = (
        "the runs, newest first; {limit, state, phase, queue, operator, application, since, until, age, key, record,"
        " tags, cause, expected, from}"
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
    phase: Phase | None = None
    queue: Name | None = None
    key: Name | None = None
    """The run that has this idempotency key."""
    age: Annotated[float, msgspec.Meta(ge=0)] | None = None
    """Runs that began at most this many seconds ago."""
    until: Annotated[float, msgspec.Meta(ge=0)] | None = None
    """Runs that began before this time."""
    min_age: Annotated[float, msgspec.Meta(ge=0)] | None = None
    """Runs that began more than this many seconds ago."""
    tags: Tags = {}
    """Runs that have all of these."""
    cause: CauseId | None = None
    """Failed runs with this cause (`dida.scheduler.runs.causes`)."""
    sent_by: Name | None = None
    """Runs that were sent by the run with this whole id."""
    expected: bool | None = None
    """Whether to include the runs that failed with an expected error. By default, only a search by cause does not."""

    @property
    def lists_expected(self) -> bool:
        """True if it also finds the runs that failed with an expected error."""
        return self.cause is None if self.expected is None else self.expected

    @property
    def lists_calls(self) -> bool:
        """True if it also finds the calls of flows."""
        return bool(self.queue or self.operator or self.tags)

    @property
    def selects_by_end(self) -> bool:
        """True if its period applies to when runs have failed, instead of when they began."""
        return self.cause is not None

    def at(self, now: float) -> Self:
        """Return the same request with its ages as `since` and `until`, given the scheduler's time."""
        if self.min_age is not None:
            until = max(0.0, min(now - self.min_age, now if self.until is None else self.until))
            return replace(self, min_age=None, until=until).at(now)
        return self if self.age is None else replace(self, age=None, since=max(self.since or 0.0, now - self.age))

    def __post_init__(self) -> None:
        if self.state == "running":
            force_setattr(self, "state", GOING_ON)
        if self.state not in (None, *STATES):
            raise ValueError(f"unknown state {self.state!r}: expected {', '.join(STATES)}")
        if self.operator is not None and not is_operator_name(self.operator):
            raise ValueError(f"operator {self.operator!r} is not a class name")

    permission: ClassVar[Permission] = Permission.VIEWER


class Changes(Request, frozen=True):
    usage: ClassVar[str] = "changes [NUMBER]"
    about: ClassVar[str] = "wait for runs that changed after change NUMBER; without it, the newest"
    permission: ClassVar[Permission] = Permission.VIEWER
    number: Annotated[int, msgspec.Meta(ge=0)] | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 500


class Stats(Request, frozen=True):
    usage: ClassVar[str] = "stats"
    about: ClassVar[str] = "recent throughput, errors and latency of runs, operators and deployments"
    permission: ClassVar[Permission] = Permission.VIEWER
    range: Literal["hour", "day", "week"] | None = None
    """Adds the finished runs and the queues' depths of that time."""


class Cancel(RepeatableChange, frozen=True):
    usage: ClassVar[str] = "cancel RUN"
    about: ClassVar[str] = "cancel a run; its writes remain"
    run: Name
    permission: ClassVar[Permission] = Permission.RUNNER


class ListWorkers(Request, frozen=True):
    usage: ClassVar[str] = "workers"
    about: ClassVar[str] = "the workers and how many operators each executes; only those {having} an operator"
    permission: ClassVar[Permission] = Permission.VIEWER
    having: str = ""
    detail: bool = False
    """Adds each worker's slots and memory."""


class FindBlobs(Request, frozen=True):
    usage: ClassVar[str] = "blobs"
    about: ClassVar[str] = "where the blob store is"
    permission: ClassVar[Permission] = Permission.VIEWER


class Drain(Request, frozen=True):
    usage: ClassVar[str] = "drain"
    about: ClassVar[str] = "finish the accepted steps, accept no more, then shut down; {within: seconds}"
    within: Seconds | None = None
    """Time after which unfinished steps are left to other workers, in seconds. Without it, the worker chooses."""
    permission: ClassVar[Permission] = Permission.ADMIN

    @property
    def seconds(self) -> float:
        """The least time that every step gets."""
        return 120.0 if self.within is None else self.within


class ListOperators(Request, frozen=True):
    usage: ClassVar[str] = "operators"
    about: ClassVar[str] = "the operators that this worker finds, and their files; {detail: true}: functions' schemas"
    detail: bool = False
    code: ClientId = ""
    since: float = 0.0
    """From a scheduler: the current deployment, and when it became current."""
    has_databases: bool = False
    """From a scheduler: True if that deployment needs a relay."""
    semantics: int = 0
    """From a scheduler: the newest rules for flows that it knows. The reply has the newest that both know."""
    format: int = 0
    """From a scheduler: the newest ledger format that it understands. One before format 6 leaves it out."""
    needed: tuple[str, ...] | None = None
    """From a scheduler since release 0.9: the operators to import, because runs wait for their specs."""
    suspect: tuple[str, ...] = ()
    """The needed operators that a worker was importing when it died. They are tried in another process first."""
    permission: ClassVar[Permission] = Permission.VIEWER
