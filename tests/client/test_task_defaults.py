"""What a task declares for all its runs, its durations, and the rules of `find` and of atomic tasks."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

import dida
from dida.client.lowlevel import run_without_arguments
from dida.client.requests import run_calls
from dida.errors import BadRequest, NoSuchRun
from dida.protocols.wire.records import short_id
from dida.testing.chains import operator_for


@dida.task(queue="mail", priority=5, name="mail.send")
def send() -> None: ...


@dida.task(queue="refunds")
def refund() -> None: ...


@dida.task
def echo(text: str) -> str:
    return text


def place(run):
    status = run.status()
    return status["queue"], status.get("priority", 0)


def places(client, name):
    return [place(client.find(each.run)) for each in reversed(client.runs(operator=name).runs)]


def test_every_durable_run_has_the_queue_and_the_priority_of_its_task(dida_client):
    @dida.flow
    async def calling(flow) -> None:
        await flow.call(send)
        await flow.call("mail.send")

    send.enqueue()
    dida_client.options(durable=True).submit("mail.send")
    calling.enqueue().value()
    calling.options(priority=9).enqueue().value()
    dida_client.set_schedule("hourly", input="", operators=[send], every="1h")
    dida_client.advance("90m")
    assert places(dida_client, "mail.send") == [("mail", 5)] * 7
    assert not send.options(durable=False).enqueue().status().get("durable")


def test_an_explicit_option_wins_even_if_it_is_the_usual_default(dida_client):
    @dida.flow
    async def calling(flow) -> None:
        await flow.options(queue="default", priority=0).call(send)

    send.options(queue="default").enqueue()
    send.options(priority=0).enqueue()
    calling.enqueue().value()
    dida_client.set_schedule("hourly", input="", operators=[send], every="1h", priority=0)
    dida_client.advance("90m")
    assert places(dida_client, "mail.send") == [("default", 5), ("mail", 0), ("default", 0), ("mail", 0)]


def test_compensations_and_hooks_have_the_queues_of_their_own_tasks(dida_client):
    @dida.task(queue="alerts")
    def alert(failure: dida.Failure) -> None: ...

    @dida.task(on_failure=alert)
    def fail() -> None:
        raise ValueError

    @dida.flow
    async def calling(flow) -> None:
        flow.on_failure(refund)
        await flow.options(undo=refund).call(send)
        await flow.options(undo=refund, queue="mail").call(send)
        await flow.call(fail)

    assert calling.options(priority=2).enqueue().outcome().reason
    assert places(dida_client, "refund") == [("mail", 2), ("refunds", 2), ("refunds", 2)]
    assert places(dida_client, "alert")[0][0] == "alerts"


def test_a_compensation_does_not_wait_for_a_key_that_its_workflow_holds_in_the_tasks_queue(dida_client):
    @dida.flow
    async def calling(flow) -> None:
        await flow.options(undo=refund, queue_key="order-1").call(send)
        raise ValueError

    dida_client.set_queue("refunds", per_key=1)
    run = calling.options(queue="refunds", queue_key="order-1").enqueue()
    dida_client.advance("1m")
    assert run.status().phase == "failed"
    assert places(dida_client, "refund") == [("refunds", 0)]


def test_an_atomic_task_with_a_queue_does_not_run_ahead_of_it():
    assert not dida.task(lambda: None, name="sell", atomic=True, queue="sales").__dida__.may_run_ahead


@pytest.mark.parametrize(
    "options",
    [{"queue": "two words"}, {"queue": ""}, {"priority": "high"}, {"backoff": "5 parsecs"}]
    + [{"name": name} for name in ("mail..send", ".send", "1.5", "mail.send-now", "celery.chord", "dida.epilogue")],
)
def test_an_invalid_option_is_refused_where_it_is_written(options):
    with pytest.raises(TypeError, match=f"invalid .*{min(options)}"):
        dida.task(lambda: None, **{"name": "task", **options})


def test_an_invalid_timeout_warns_where_it_is_written_and_its_task_does_not_run(dida_client):
    with pytest.warns(dida.DidaWarning, match="invalid timeout of task 'soon'"):
        task = dida.task(lambda: None, name="task", timeout="soon")
    with pytest.raises(dida.Error, match="has timeout"):
        task.enqueue().value()


@pytest.mark.parametrize("duration", [300, timedelta(minutes=5), "5m"])
def test_a_duration_has_three_spellings(dida_client, duration):
    task = dida.task(lambda: 1, name="task", timeout=duration, backoff=duration, max_backoff=duration)
    policy = operator_for(task.__dida__, "operators").policy
    assert policy.timeout == policy.backoff == policy.max_backoff == 300
    assert dida_client.run("", [task], deadline=duration).value(timeout=duration) == 1


@pytest.mark.parametrize(("decorator", "seconds"), [(dida.task, 1), (dida.operator, 0.1)])
def test_a_tasks_retries_begin_after_a_second(decorator, seconds):
    assert operator_for(decorator(lambda: 1, name="task").__dida__, "operators").policy.backoff == seconds


def test_a_datetime_as_delay_counts_from_the_send(dida_client, monkeypatch):
    monkeypatch.setattr(run_calls, "time_of_day", dida_client.system.durable.wall)
    later = dida_client.options(delay=datetime(2026, 1, 1, 2, tzinfo=UTC))
    dida_client.advance("1h")
    run = later.submit(echo, "")
    dida_client.advance("59m")
    assert run.status().phase == "queued"
    dida_client.advance("2m")
    assert run.status().phase == later.submit(echo, "").status().phase == "done"
    with pytest.raises(BadRequest, match="time zone"):
        echo.options(delay=datetime(2030, 1, 1))


def test_a_workflows_call_starts_at_its_datetime(dida_client):
    @dida.flow
    async def calling(flow) -> float:
        start = flow.now()
        later = flow.options(delay=start + timedelta(hours=2)).options(priority=1)
        await flow.sleep("1h")
        await later.call(send)
        await later.call(send)
        return (flow.now() - start).total_seconds()

    assert calling.enqueue().value() == pytest.approx(7200, abs=1)


def test_a_run_without_arguments_is_not_one_with_an_empty_string(dida_client):
    dida_client.system.catalog.add([send, echo])
    assert run_without_arguments(dida_client, "mail.send", None).value() is None
    assert "missing required field `text`" in run_without_arguments(dida_client, "echo", None).outcome().reason


@pytest.mark.parametrize("options", [{}, {"delay": 5}, {"durable": False}, {"key": "order-1"}])
def test_find_takes_only_whole_ids(dida_client, options):
    id = echo.options(**options).enqueue("secret").id
    for name in (id.partition("-")[0], short_id(id)):
        assert dida_client.find(name).status().run == id
        with pytest.raises(NoSuchRun):
            echo.find(name)
        with pytest.raises(NoSuchRun):
            asyncio.run(echo.afind(name))
    with pytest.raises(NoSuchRun):
        echo.find("r2")
    assert echo.find(id).value() == "secret"


@dida.task
def forward() -> None:
    send.enqueue()


@dida.task(atomic=True, retries=3)
def sell(ctx: dida.Context, options: dict) -> None:
    ctx.state.set("sold", True)
    forward.options(**options).enqueue()


@dida.task(atomic=True)
async def sell_async(ctx: dida.AsyncContext, options: dict) -> None:
    await ctx.state.set("sold", True)
    await forward.options(**options).aenqueue()


@pytest.mark.parametrize("task", [sell, sell_async])
def test_an_atomic_task_may_send_only_what_a_repeated_try_would_not_double(dida_client, task):
    assert "workflow" in task.enqueue({}).outcome().reason
    assert not places(dida_client, "forward")
    assert not dida_client.state.get("sold", object, default=False)
    task.enqueue({"key": "order-1"}).value()
    task.enqueue({"unique": "order-2"}).value()
    assert len(places(dida_client, "mail.send")) == 2


@pytest.mark.parametrize("id", ["", "x" * 500], ids=["empty", "long"])
def test_find_leaves_the_error_for_a_malformed_id_to_the_run(dida_client, id):
    @dida.task
    def report() -> None: ...

    run = report.find(id)
    with pytest.raises(dida.DidaError):
        run.value()
