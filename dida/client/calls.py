"""Typed calls of functions, and the options of runs, for the blocking and the awaitable client."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ParamSpec, TypedDict

from dida.client.conversation import DURABLE_OPTIONS, LOOK, Call, Conversation
from dida.client.outcomes import Started
from dida.client.results import ChildPage, Phase, RunStatus
from dida.functions.encoding import codec, encode
from dida.wire.durable import Retry, Signal, Tree
from dida.wire.runs import Run
from dida.wire.settings import Duration, build

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    R = TypeVar("R", default=Any)
else:
    from typing import TypeVar

    R = TypeVar("R")
P = ParamSpec("P")


class RunOptions(TypedDict, total=False):
    """The arguments of a client's `options`."""

    key: str | None
    """An idempotency key: the same one starts nothing again, and gives the same run."""
    deadline: float | timedelta | None
    """Seconds in which the run must end."""
    application: str
    """A name by which listings find the run."""
    durable: bool
    """Store the run before acknowledging it. A queue, queue key, priority or delay implies this."""
    queue: str | None
    queue_key: str | None
    """Runs with the same key share their queue's per-key limit."""
    priority: int
    """Higher priorities start first."""
    delay: Duration | None
    """Time before the run may start: seconds, or a text such as `10m`."""
    wait_parked: bool
    """False: waiting for a flow that is parked ends as for a failed run. By default it waits for a retry."""


def with_options(talk: Conversation, options: RunOptions) -> Conversation:
    """Return the same conversation with more run options."""
    if unknown := options.keys() - RunOptions.__annotations__.keys():
        raise TypeError(f"there is no run option {min(unknown)}: choose from {', '.join(RunOptions.__annotations__)}")
    other = copy(talk)
    given = {name: each.total_seconds() if isinstance(each, timedelta) else each for name, each in options.items()}
    if durable := {name: given[name] for name in DURABLE_OPTIONS if name in given}:
        checked = build(Run, input="", operator=["any"], **durable)
        given |= {name: getattr(checked, name) for name in durable}
    other.options = {**talk.options, **given}
    return other


def submit(
    talk: Conversation,
    target: Callable[..., Any] | str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    wait: float = 0,
) -> Call[Started]:
    """Start a run of one function."""
    from dida.functions.definition import encode_call  # slow to import, and the CLI does without

    input, result = encode_call(target, args, kwargs)
    run = yield from talk.start(talk.request(input, [target], None, "", wait))
    run.result = result
    return run


def call(
    talk: Conversation, target: Callable[..., Any] | str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Call[Any]:
    """Run one function and return its value."""
    run = yield from submit(talk, target, args, kwargs, LOOK)
    return (yield from value(talk, run, None))


def value(talk: Conversation, run: Started, timeout: float | None) -> Call[Any]:
    """Wait for a run and decode its output."""
    outcome = yield from talk.success(run, timeout)
    return (run.result or codec(Any)).decode(outcome.output, f"result of run {run.id}")


def status(talk: Conversation, run: Started) -> Call[RunStatus]:
    """Return a run's status without waiting."""
    return RunStatus(run.outcome.shown if run.outcome else (yield from talk.progress(run.id, 0.0)))


def retry(talk: Conversation, run: Started, fresh: bool, handle: R) -> Call[R]:
    """Queue a failed run again, forget its outcome, and return `handle`."""
    reply = yield from talk.ask_leader(build(Retry, run=run.id, fresh=fresh))
    run.id, run.outcome, run.request = reply.words[0], None, None
    return handle


def signal(talk: Conversation, run: str, name: str, value: Any, key: str | None) -> Call[None]:
    """Send a signal to a flow."""
    yield from talk.ask_leader(build(Signal, run=run, name=name, value=encode(value, f"signal {name}"), id=key))


def children(talk: Conversation, run: str, start: int, limit: int, phase: Phase | None) -> Call[ChildPage]:
    """Return a page of a flow's children."""
    reply = yield from talk.ask_leader(build(Tree, run=run, limit=limit, phase=phase, **{"from": start}))
    return ChildPage((name, value) for name, value in reply.object.items() if name != "leader")
