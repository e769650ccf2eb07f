"""What comes from a sensitive run is as hidden as the run: the message of its error, and the runs that follow it."""

import json
import traceback
from contextlib import suppress

import pytest
from msgspec.structs import replace

import dida
from dida.base.permissions import Permission
from dida.client.effects import Ask
from dida.functions.texts import bounded
from dida.http.sensitive import filtered
from dida.protocols.access.authentication import Caller
from dida.protocols.wire.flows import Command, Turned
from dida.protocols.wire.hidden_errors import HIDDEN, hide_reason, hide_traceback
from dida.protocols.wire.runs import Result
from dida.scheduler.executions.run_view import result
from dida.scheduler.ledger.replay.turns import Turns
from dida.worker.server.flow_events import FlowEvents
from tests.functions import support
from tests.functions.support import MARKER, refund, refuse, shown

d = support.d


@dida.operator(sensitive=True)
def charge(word: str) -> None: ...


@dida.operator
def echo(word: str) -> str:
    return word


@pytest.mark.parametrize("durable", [False, True])
def test_only_a_runner_gets_the_message(d, durable):
    with pytest.raises(dida.RunFailed, match=MARKER) as caught:
        d.options(durable=durable).call(refuse, MARKER)
    assert MARKER in caught.value.traceback
    assert MARKER not in shown(d)
    assert "raised ValueError: (hidden)" in shown(d) and "in refuse" in shown(d)


def test_the_failure_that_traces_export_has_only_the_type_of_the_error(d):
    run = d.options(durable=True).submit(refuse, MARKER)
    assert MARKER in run.outcome().reason
    failure = d.system.durable.machine.view_of(d.system.durable.ledger.job(run.id)).shown_failure
    assert failure.error == ("ValueError", HIDDEN)
    assert MARKER not in repr(failure)


def test_an_invalid_input_is_not_quoted(d):
    @dida.operator(sensitive=True)
    def count(number: int) -> None: ...

    assert MARKER in d.run(MARKER, [count]).outcome().reason
    assert MARKER not in shown(d)


def test_the_error_before_a_retry_is_hidden(d):
    @dida.operator(sensitive=True, retries=1, backoff=100)
    def flaky(word: str) -> None:
        raise ValueError(word)

    assert MARKER in d.options(durable=True).submit(flaky, MARKER).status()["last_error"]
    assert MARKER not in shown(d)


@dida.flow
async def passes_on(flow) -> None:
    await flow.call(refuse)


@dida.flow
async def nested(flow) -> None:
    await flow.call(passes_on)


@dida.flow
async def quotes(flow) -> None:
    try:
        await flow.call(refuse)
    except dida.StepFailed as problem:
        message = problem.message
    raise LookupError(f"it said {message}")


@pytest.mark.parametrize("flow", [passes_on, nested, quotes])
def test_a_parent_hides_the_message_of_its_call(d, flow):
    assert MARKER in d.submit(flow).outcome().reason
    assert MARKER not in shown(d)
    d.system.durable.crash()
    assert MARKER not in shown(d)


@pytest.mark.parametrize("message", [f"it's \"{MARKER}", f"C:\\{MARKER}", f"ü {MARKER}"])
@pytest.mark.parametrize("spell", [repr, json.dumps])
def test_a_parent_hides_a_message_that_it_has_escaped(d, message, spell):
    @dida.operator(sensitive=True)
    def fail() -> None:
        raise ValueError(message)

    @dida.flow
    async def collects(flow) -> None:
        try:
            await flow.call(fail)
        except dida.StepFailed as problem:
            errors = [problem.message]
        raise RuntimeError(spell(errors))

    assert MARKER in d.submit(collects).outcome().reason
    assert MARKER not in shown(d)


def test_a_parent_shows_its_own_message_and_arguments(d):
    @dida.flow
    async def tolerant(flow, name: str) -> None:
        with suppress(dida.StepFailed):
            await flow.call(refuse)
        raise LookupError("sold out")

    d.submit(tolerant, "ada").outcome()
    (run,) = d.runs().runs
    assert "sold out" in run.reason and "ada" in run.input
    assert MARKER not in shown(d)


def test_a_hook_gets_the_message(d):
    heard = []

    def report(failure: dida.Failure) -> None:
        heard.append(failure.message)
        raise OSError(failure.message)

    @dida.operator(sensitive=True, on_failure=report)
    def fail(word: str) -> None:
        raise ValueError(word)

    d.submit(fail, MARKER).outcome()
    assert MARKER in heard[0] and MARKER not in shown(d)


@dida.flow
async def undoes(flow) -> None:
    await flow.options(undo=refund).call(charge, MARKER)


@dida.flow
async def undone_by_a_sensitive_task(flow) -> None:
    await flow.options(undo=charge).call(echo, MARKER)


@dida.flow
async def registers(flow) -> None:
    flow.on_failure(refund, MARKER)


@pytest.mark.parametrize("inner", [undoes, undone_by_a_sensitive_task, registers])
def test_a_compensation_is_as_sensitive_as_the_call_that_has_left_it(d, inner, monkeypatch):
    monkeypatch.setattr(registers.__dida__, "spec", replace(registers.__dida__.spec, sensitive=True))

    @dida.flow
    async def order(flow) -> None:
        await flow.call(inner)
        await flow.signal("never")

    run = d.submit(order)
    d.system.durable.crash()
    run.cancel()
    assert "compensation" in str(run.children()) and MARKER not in shown(d)
    jobs = d.system.durable.ledger.jobs
    for job in [job for job in jobs.all.values() if job.undoing]:
        jobs.erase(job)
    assert MARKER not in shown(d)


def test_the_work_log_hides_the_message_of_a_flow(d, monkeypatch):
    turns, make = [], Turns.turn
    monkeypatch.setattr(Turns, "turn", lambda *args: turns.append(make(*args)) or turns[-1])
    d.submit(quotes).outcome()
    events = []
    log = FlowEvents(events.append)
    log.log_start(turns[0])
    end = Command("raise", value=f"raised LookupError: {MARKER}", trace=f"LookupError: {MARKER}")
    log.log_end(turns[-1], Turned([end]))
    assert (events[-1].text, events[-1].traceback) == ("raised LookupError: (hidden)", "LookupError: (hidden)")


def test_a_page_lacks_the_message_even_for_a_runner(d):
    run = d.submit(refuse, MARKER)
    run.outcome()

    def route():
        return (yield Ask(None, Result(run.id), 1.0))

    call = filtered(route(), Caller(frozenset({Permission.VIEWER, Permission.RUNNER})))
    next(call)
    with pytest.raises(StopIteration) as end:
        call.send(result(d.system.durable.machine.executions.shown(run.id)))
    assert "ValueError" in repr(end.value.value) and MARKER not in repr(end.value.value)


@pytest.mark.parametrize(
    ("reason", "kept"),
    [
        (
            "f at position 0 on w1 raised E: a: b (tried 2 times)",
            "f at position 0 on w1 raised E: (hidden) (tried 2 times)",
        ),
        ("f at position 0 on w1 failed: x raised y", "f at position 0 on w1 failed: (hidden)"),
        ("g failed at a.py line 3: f raised E: x", "g failed at a.py line 3: f raised E: (hidden)"),
        ("g raised E: x; a compensation failed: y", "g raised E: (hidden); a compensation failed"),
        ("cancelled, at f at position 0", "cancelled, at f at position 0"),
    ],
)
def test_a_reason_keeps_its_type(reason, kept):
    assert hide_reason(reason) == kept == hide_reason(kept)


def chained():
    try:
        int(MARKER)
    except ValueError as problem:
        problem.add_note(MARKER)
        raise KeyError(f'{MARKER}\n  File "x.py", line 1, in f\n    {MARKER}') from problem


def grouped():
    try:
        chained()
    except KeyError as problem:
        raise ExceptionGroup(MARKER, [problem, OSError(f"a\n{MARKER}")]) from None


def parsed():
    compile(f"{MARKER} {MARKER}", "input", "exec")


def long():
    raise OSError(f"{MARKER}\n  {MARKER}\n" * 1000)


@pytest.mark.parametrize(
    ("function", "types"),
    [(chained, "ValueError KeyError"), (grouped, "Group KeyError OSError"), (parsed, "SyntaxError"), (long, "OSError")],
)
def test_a_traceback_keeps_its_types_and_frames(function, types):
    with pytest.raises(Exception, match=MARKER if function is not parsed else "syntax") as caught:
        function()
    kept = hide_traceback(bounded("".join(traceback.format_exception(caught.value)), 8000))
    assert MARKER not in kept and f"in {function.__name__}\n" in kept
    assert all(f"{name}: (hidden)" in kept for name in types.split())
    assert hide_traceback(kept) == kept
