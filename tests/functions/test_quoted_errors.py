"""A task that waits for a sensitive run gets its error, and does not pass the message on to lists."""

import pytest
from msgspec.structs import replace

import dida
from tests.functions import support
from tests.functions.support import MARKER, refund, refuse, shown

d = support.d


def pass_on(problem):
    raise problem


def wrap(problem):
    raise LookupError("sold out") from problem


def quote(problem):
    raise LookupError(f"sold out, {problem!r}") from None


def group(problem):
    raise ExceptionGroup("sold out", [problem]) from None


@pytest.mark.parametrize("handle", [pass_on, wrap, quote, group])
def test_the_reason_of_a_waiting_task_lacks_the_message(d, handle):
    @dida.operator
    def order() -> None:
        try:
            d.call(refuse, f"it's \"{MARKER}")
        except dida.RunFailed as problem:
            handle(problem)

    reason = d.submit(order).outcome().reason
    assert ("sold out" in reason) == (handle in (wrap, quote))
    assert MARKER not in shown(d) and f"in {handle.__name__}" in shown(d)


def test_a_message_that_only_the_traceback_quotes_is_hidden_there(d):
    @dida.operator
    def order() -> None:
        cause = RuntimeError(d.submit(refuse).outcome().reason)
        raise LookupError("sold out") from cause

    assert "sold out" in d.submit(order).outcome().reason
    assert MARKER not in shown(d)


def test_a_message_that_has_passed_through_a_workflow_stays_hidden(d):
    @dida.flow
    async def checkout(flow) -> None:
        await flow.call(refuse)

    @dida.operator
    def order() -> None:
        raise LookupError(d.submit(checkout).outcome().reason)

    assert "LookupError" in d.submit(order).outcome().reason
    assert MARKER not in shown(d)


@pytest.mark.parametrize(("inner", "is_sensitive"), [(refund, False), (refuse, True)])
def test_the_message_stays_if_it_is_public_or_the_waiting_task_is_sensitive_too(d, inner, is_sensitive):
    @dida.operator(sensitive=is_sensitive)
    def order() -> None:
        d.call(inner, MARKER)

    assert MARKER in d.submit(order).outcome().reason


@pytest.mark.parametrize("task", [refuse, refund])
def test_a_workflow_that_release_0_6_left_without_a_mark_gets_it_on_loading(d, task):
    @dida.flow
    async def inner(flow) -> None:
        await flow.call(task, MARKER)

    @dida.flow
    async def outer(flow) -> None:
        await flow.call(inner)

    run = d.submit(outer)
    run.outcome()
    scheduler = d.system.durable
    for job in list(scheduler.ledger.jobs.all.values()):
        job.failure = replace(job.failure, sensitive=False, reason_parts=None)
        scheduler.ledger.table.put(job)
    d.submit(refund, "").outcome()  # this commits them

    scheduler.crash()
    assert scheduler.ledger.jobs.all[run.id].failure.sensitive == (task is refuse)


@pytest.mark.parametrize("is_flow", [False, True])
def test_the_end_of_a_long_error_does_not_show_the_end_of_a_quoted_one(d, is_flow):
    secret = f"{'account ' * 30}{MARKER}"

    @dida.operator(sensitive=True, retries=0)
    def log_in() -> None:
        raise ValueError(secret)

    @dida.operator
    def task() -> None:
        raise LookupError(f"{'padding ' * 2000}{d.submit(log_in).outcome().reason}")

    @dida.flow
    async def workflow(flow) -> None:
        try:
            await flow.call(log_in)
        except dida.StepFailed as problem:
            raise LookupError(f"{'padding ' * 2000}{problem}") from None

    assert "LookupError" in d.submit(workflow if is_flow else task).outcome().reason
    assert MARKER not in shown(d)


def test_the_end_of_a_long_error_does_not_show_one_that_was_read_before_the_attempt(d):
    @dida.operator(sensitive=True, retries=0)
    def log_in() -> None:
        raise ValueError(f"{'account ' * 30}{MARKER}")

    with pytest.raises(dida.RunFailed) as cached:
        d.call(log_in)

    @dida.operator
    def task() -> None:
        raise LookupError(f"{'padding ' * 2000}{cached.value.reason}") from cached.value

    assert "LookupError" in d.submit(task).outcome().reason
    assert MARKER not in shown(d)
