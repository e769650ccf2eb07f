"""The messages between the leading scheduler and the worker that runs a flow. In each *turn*, the leader sends events,
and the flow's code runs until it replies with its next commands."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, Literal, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dida.base.permissions import Permission
from dida.base.records import Access
from dida.base.versions import Version
from dida.blobs.references import value_reference
from dida.protocols.wire.messages import Counter, Name, Request, Timestamp
from dida.protocols.wire.options import ClientId, Option, SingleRunOptions, add_fields
from dida.protocols.wire.runs import CallInfo

T = TypeVar("T")

SEMANTICS = 1
"""The newest version of the rules for delivering events to a flow. A history keeps the version that it began with.

0 is release 0.2. Since 1, values are checked for changes, generated defaults are recorded, each branch has its own
context, and signals are read in the order of their arrival.
"""
PAGE_ITEMS, PAGE_BYTES = 1000, 200_000
PAGE_BLOB_BYTES = 2**26
"""The approximate limit on the bytes of blobs that a worker must fetch for one page of events."""
MAX_HISTORY_BYTES = 2**26
"""The maximum size of a flow's history, in bytes."""
ENTRY_BYTES = 200
"""The overhead in bytes that each event and command adds towards `MAX_HISTORY_BYTES`, besides its value."""
SHOWN_INPUT_CHARACTERS = 60
"""How many characters of a call's input a flow's history stores. A longer input is truncated, and a hash is added."""
INLINE = "inline"
"""The `name` with which release 0.3 marked the result event of a call that has no run of its own."""
TURN_WAIT = 0.25
"""The seconds for which a worker delays a step's report, so that it can include the flow's next turn.

Running atomic steps ahead in that turn may add to the delay.
"""
TURN_SECONDS = 5.0
"""The longest that a flow's code may take for one page of events."""


class Event(Struct, frozen=True, array_like=True, omit_defaults=True, tag="e", gc=False):
    """Something that has happened to a flow, at `time` seconds since 1970.

    - start: `id` seeds its random numbers; after a restart, `value` is its input. `form` and `shape` are those of
      the input, and `semantics` is the version of the rules.
    - result: the call `target` has returned `value`.
    - error: the call `target`, run `id`, has raised the type `name` with the message `value`.
    - timeout: the time of the wait `target` is over.
    - signal: `name` was sent with `value`, under the sender's `id`.

    `defaults` are those that were generated when its value was first decoded (`dida.functions.defaults`).
    """

    kind: Literal["start", "result", "error", "timeout", "signal", "cancel"]
    time: float
    target: int = -1
    value: str = ""
    name: str = ""
    id: str = ""
    defaults: str = ""
    semantics: int = 0
    form: str = ""
    shape: str = ""


def _in_call(name: str, option: Option) -> Option:
    """Adapt a run option for a flow's call. It keeps its own name, and defaults to None if calls inherit it."""
    option = replace(option, member=name)
    return replace(option, type=option.type | None, default=None) if option.inherited else option


class CallOptions(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The run options of a flow's call."""

    add_fields(vars(), SingleRunOptions, _in_call)


class Command(Struct, frozen=True, omit_defaults=True):
    """An action that a flow asks the leader to perform. Commands are numbered from 0, and `target` is such a number.

    - call: run the operators in `name` on `value`. Success registers the compensation `undo` (operator and input).
    - owe: register the compensation `name` with the input `value`.
    - wait: for the signal `name` of the type `value`, if any, and at most `seconds`.
    - take: the wait `target` has read the signal with the id `name`, or rejected it for the reason `value`.
    - drop: cancel the call or wait `target`.
    - undo: the call `target` has lost a race, so compensate it at once.
    - return, stop, restart: end with the output, or the next input, `value`.
    - raise, cancelled: end for the reason `value`. `name` is the run of the failed call that is the cause, if any.
    """

    kind: Literal["call", "owe", "wait", "take", "drop", "undo", "return", "stop", "restart", "raise", "cancelled"]
    name: str = ""
    value: str = ""
    target: int = -1
    seconds: float | None = None
    options: CallOptions | None = None
    undo: tuple[str, str] | None = None
    error: tuple[str, str] | None = None
    trace: str = ""
    rewind: tuple[int, int] | None = None
    """Where a retry rewinds the history to: the counts of events and commands before the event that failed the flow."""
    cleanup: tuple[tuple[int, int], ...] | None = None
    """The ranges of the calls that the flow made after the event that made it fail; None if the worker does not say."""
    planned: tuple[tuple[int, int], ...] = ()
    """The ranges of the calls that come after the failure but are not cleanup.

    They are items of a `map` that had begun before it.
    """
    call: CallInfo | None = None
    undo_call: CallInfo | None = None
    atomic: bool = False
    """True if the call qualifies for execution within the turn (see `RunAhead`).

    Such a call is atomic, needs nothing of its queue, and is all that the flow waits for.
    """
    failure_kind: str = ""
    """For `raise`, the key by which similar failures are grouped. Release 0.5 sends none."""
    request: bool = False
    """True if the wait comes from `flow.request`. It is only for display: a replay does not compare it."""
    error_start: int = 0
    """For `raise`, the number of characters in `value` before the exception. Releases up to 0.6 send none."""
    failed_operator: str = ""
    """For `raise`, the operator of the failed call whose error the flow has not caught."""
    start: float = 0.0
    """The wall-clock start of a call whose `delay` is a datetime.

    It overrides the delay in seconds, since the turn may be late.
    """


class RunAhead(Struct, frozen=True, array_like=True, gc=False):
    """What a worker needs to execute a flow's atomic steps within a turn (`dida.worker.core.run_ahead`)."""

    generation: int
    commands: int
    """The number of the turn's first command. With `generation`, it determines the ids of the steps."""
    after: Timestamp
    traceparent: str
    time: float = 0.0
    """The leader's wall-clock time. A leader of release 0.3, which would store no runs for the steps, omits it."""
    id_scheme: int = 0
    """The flow's scheme for computing the ids of its steps (`dida.protocols.wire.run_ids`)."""


class Progress(Struct, frozen=True, array_like=True, gc=False):
    """The furthest point that a flow has reached in its history (`dida.functions.flows.outputs`)."""

    reached: tuple[int, int] = (0, 0)
    """The first event whose outputs are not all recorded: its number, and its count of recorded stream items."""
    patches: dict[str, int] = {}
    """For each patch (a named change of the flow's code), the number of the event from which it applies."""


class Output(Struct, frozen=True, omit_defaults=True, gc=False):
    """Something other than a command that a flow produces, such as stream items or a published value.

    - emit: the `values` are items of the stream, emitted in reaction to the event `number`.
    - gap: `count` items were dropped.
    - publish: the one value is the latest for `name`.
    - reply: the one value answers the signal with the id `name`.
    - tag: the one value is the run's tag `name`.
    - patch: the patch `name` applies from the event `number` on.
    - failed: the flow has raised at the event `number`, after emitting `count` items in reaction to it.
    """

    kind: Literal["emit", "gap", "publish", "reply", "patch", "failed", "tag"]
    name: str = ""
    values: list[str] = []
    number: int = 0
    count: int = 0


class Turn(Request, frozen=True):
    """Gives a flow its new events, and asks for its next commands.

    The reply is `no` if the worker does not have the session at that point. The leader then begins a new session.
    """

    usage: ClassVar[str] = "turn RUN FLOW"
    only_from: ClassVar[str] = "scheduler"
    about: ClassVar[str] = "from the leader: give {events} to a flow; ok {commands, more}"
    permission: ClassVar[Permission] = Permission.NODE
    run: Name
    flow: Name
    session: ClientId = ""
    """The id of the session, which is one replay of the flow from its start. It is never reused."""
    number: Counter = 0
    """The number of this turn in its session. The first turn has `input` and `code`."""
    events: tuple[Event, ...] = ()
    input: str = ""
    code: ClientId = ""
    file: ClientId = ""
    """The end of the path of the file that defines the flow, as its caller saw it."""
    scheduled: float = 0.0
    ahead: RunAhead | None = None
    progress: Progress | None = None
    """How far the flow has got before. It is sent in a session's first turn, if all schedulers understand outputs."""
    root: ClientId = ""
    """The id of the outermost run, unless that is this flow itself."""
    blobs: str = ""
    """The location of the blob store."""
    blobs_paused: bool = False
    """True if no new value may go to the blob store, because a worker of an older release is present."""
    queue: str = ""
    """The flow's queue. A leader before format 6 leaves it out."""
    hides_errors: bool = False
    """True if the flow is sensitive or may quote a sensitive call's error, so that logs must omit its own message."""


class AtomicStep(Struct, frozen=True, array_like=True, gc=False):
    """An atomic call that the worker has executed within a turn, with its result."""

    call: Command
    result: Event
    ms: float
    warnings: tuple[str, ...]
    printed: str = ""
    reads: tuple[Access, ...] = ()
    written: tuple[str, ...] = ()
    """The keys to which the step has given a value. Their versions are not known until the commit."""


class AtomicSteps(Struct, frozen=True, array_like=True, gc=False):
    """Consecutive atomic calls that were executed within a turn, and their joint transaction on users' records."""

    steps: list[AtomicStep]
    checks: dict[str, Version | None]
    writes: dict[str, list[str | None]]
    """The successive values of each key."""
    after: Timestamp
    then: Turned
    """The flow's reply to the result of the last step."""


class Turned(Struct, frozen=True, omit_defaults=True):
    """The reply to a turn."""

    commands: Sequence[Command] = ()
    more: bool = False
    """True if the flow has more commands than fit in this reply."""
    problem: str = ""
    """Why the flow's code cannot be loaded."""
    fatal: str = ""
    """The reason why the turn was aborted, if it was."""
    defaults: Sequence[tuple[int, str]] = ()
    """The numbers of events, each with the defaults that were generated for it in this turn."""
    warnings: Sequence[str] = ()
    atomic: AtomicSteps | None = None
    """The atomic calls that the worker has executed after `commands`, if the turn had `ahead`."""
    outputs: Sequence[Output] = ()
    needs_upgrade: bool = False
    """True if the `problem` is that the flow needs newer schedulers, because its first turn had no `progress`."""
    time: float = 0.0
    """For a turn that was sent along with a call, the time of the result event that the flow has seen."""


def turn_after(turn: Turn, output: str, seconds: float) -> Turn:
    """Fill in the result event of a turn that was sent along with a call, given the step's output and duration.

    The event's time counts from the leader's, so a worker's wrong clock never enters a history.
    """
    (event,) = turn.events
    return replace(turn, events=(replace(event, time=round(event.time + seconds, 6), value=output),))


def page(items: Sequence[T], first: int = 0, used: int = 0) -> Sequence[T]:
    """Return as many items from index `first` on as fit in a message that already has `used` bytes.

    An empty message takes its first item, however large.
    """
    found = items[first : first + PAGE_ITEMS]
    for count, item in enumerate(found if len(found) > 1 or used else ()):
        size = len(msgspec.json.encode(item))
        if isinstance(item, Event) and (large := value_reference(item.value)):
            size += large.size * PAGE_BYTES // PAGE_BLOB_BYTES
        if used and used + size > PAGE_BYTES:
            return found[:count]
        used += size
    return found
