"""Describes the messages that start and execute runs, for a monitor.

The descriptions name runs, operators and workers, but do not show a run's input, its output or why it failed.
"""

from __future__ import annotations

from dida.protocols.monitor import records
from dida.protocols.monitor.meaning import Meaning, Meanings, abridged, counted, listed, outcome, word
from dida.protocols.wire.batches import CancelRuns, RetryRuns, StartRuns
from dida.protocols.wire.chains import (
    Adopt,
    CancelStep,
    Completed,
    Ended,
    Execute,
    Failed,
    Leaving,
    Reassign,
    Returned,
    Superseded,
)
from dida.protocols.wire.durable import Redo, Retry, Signal
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.live import AskFlow
from dida.protocols.wire.messages import No, Ok, verb_of
from dida.protocols.wire.monitor import RUNS
from dida.protocols.wire.options import option_of
from dida.protocols.wire.relay import RelayRuns
from dida.protocols.wire.runs import Cancel, Drain, Result, Run


def _with_first_word(reply: Ok | No) -> str:
    """Describe a reply by its status and its first argument, which is a run id, a worker id or a state.

    Further arguments, such as an output or a reason, are left out.
    """
    return " ".join([outcome(reply), *map(word, reply.words[:1])])


def _run(request: Run) -> Meaning:
    line = f"run {listed(request.operator)}"
    if queue := option_of(request, "queue"):
        line += f" in queue {word(queue)}"
    return Meaning(RUNS, [line], _with_first_word)


def _batch(request: StartRuns | RelayRuns) -> Meaning:
    operators = list(dict.fromkeys(run.operator[0] for run in request.runs))
    return Meaning(RUNS, [f"{verb_of(type(request))}: {counted(len(request.runs), 'run')} of {listed(operators)}"])


def _execute(request: Execute) -> Meaning:
    index = request.next - request.base
    step = request.chain[index]
    parent = f", for {word(request.durable_step.run)}" if request.durable_step else ""
    line = f"execute {word(request.meta.run)} position {request.next}: {step.operator}{parent}"
    if versions := request.meta.versions:
        passed_on = (f"{word(key)} at {version}" for key, version in versions.items())
        line += f", with {abridged(passed_on, len(versions))}"
    previous = request.chain[index - 1].worker if index else ""
    return Meaning(RUNS, [line], sender=previous, receiver=step.worker)


def _completed(request: Completed) -> Meaning:
    line = f"completed {word(request.run)} position {request.position}: {request.operator}"
    return Meaning(RUNS, [line], sender=request.worker)


def _ended(request: Ended) -> Meaning:
    return Meaning(RUNS, [f"ended {word(request.run)}"], sender=request.chain[-1].worker if request.chain else "")


def _failed(request: Failed) -> Meaning:
    will_go_on = request.postponement is not None or request.awaited
    what = "postponed" if will_go_on else "failed"
    return Meaning(RUNS, [f"{what} {word(request.run)} position {request.position}: {request.operator}"])


def _at_position(request: Returned | Superseded) -> Meaning:
    return Meaning(RUNS, [f"{verb_of(type(request))} {word(request.run)} position {request.position}"])


def _reassign(request: Reassign) -> Meaning:
    return Meaning(RUNS, [f"reassign {word(request.run)} position {request.position}"], _with_first_word)


def _about_run(request: Cancel | CancelStep | Retry) -> Meaning:
    return Meaning(RUNS, [f"{verb_of(type(request))} {word(request.run)}"])


def _about_runs(request: CancelRuns | RetryRuns) -> Meaning:
    return Meaning(RUNS, [f"{verb_of(type(request))}: {counted(len(request.runs), 'run')}"])


def _signal(request: Signal) -> Meaning:
    return Meaning(RUNS, [f"{verb_of(type(request))} {word(request.run)} {word(request.name)}"])


def _turn(request: Turn) -> Meaning:
    return Meaning(RUNS, [f"turn {word(request.run)}: {request.flow} gets {counted(len(request.events), 'event')}"])


MEANINGS: Meanings = {
    **records.MEANINGS,
    Run: _run,
    StartRuns: _batch,
    RelayRuns: _batch,
    Result: lambda request: Meaning(RUNS, [f"result {word(request.run)}"], _with_first_word),
    Execute: _execute,
    Completed: _completed,
    Ended: _ended,
    Failed: _failed,
    Returned: _at_position,
    Superseded: _at_position,
    Reassign: _reassign,
    Adopt: lambda request: Meaning(RUNS, [f"adopt {word(request.request.meta.run)}"]),
    Cancel: _about_run,
    CancelRuns: _about_runs,
    RetryRuns: _about_runs,
    CancelStep: _about_run,
    Retry: _about_run,
    Redo: _about_run,
    Signal: _signal,
    AskFlow: _signal,
    Turn: _turn,
    Drain: lambda request: Meaning(RUNS, ["drain"]),
    Leaving: lambda request: Meaning(RUNS, ["leaving: send me no more steps"]),
}
"""The functions that describe the main requests of workers and schedulers, including requests to the storage."""
