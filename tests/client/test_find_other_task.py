"""`task.find` gives no access to the run of another task, whenever it learns whose run it is."""

import asyncio

import pytest

import dida
from dida.client.requests.conversation import Conversation
from dida.client.sync import Run
from dida.errors import NoSuchRun, Unavailable


@dida.task
def salary() -> int:
    return 90_000


@dida.task
def report() -> int:
    return 1


USES = {
    "outcome": lambda run: run.outcome(1),
    "result": lambda run: run.result(1),
    "value": lambda run: run.value(1),
    "status": lambda run: run.status(),
    "cancel": lambda run: run.cancel(),
    "check_retry": lambda run: run.check_retry(),
    "retry": lambda run: run.retry(),
    "signal": lambda run: run.signal("go"),
    "ask": lambda run: run.ask("go"),
    "published": lambda run: run.published(),
    "children": lambda run: run.children(),
    "logs": lambda run: list(run.logs()),
    "stream": lambda run: list(run.stream(timeout=1)),
}


def found_in_an_outage(find, monkeypatch, error=Unavailable):
    def fail(*args, **kwargs):
        raise error("r1")
        yield

    with monkeypatch.context() as patch:
        patch.setattr(Conversation, "progress", fail)
        return find()


@pytest.mark.parametrize("options", [{}, {"delay": 600}, {"durable": False}])
def test_the_run_of_another_task_is_not_found(dida_client, options):
    id = salary.options(**options).enqueue().id
    with pytest.raises(NoSuchRun):
        report.find(id)
    with pytest.raises(NoSuchRun):
        asyncio.run(report.afind(id))
    assert salary.find(id).status().run == id


def test_nor_by_its_key_nor_when_it_was_cancelled(dida_client):
    salary.options(key="mine", delay=600).enqueue().cancel()
    with pytest.raises(NoSuchRun):
        report.find(key="mine")
    assert salary.find(key="mine").outcome().state == "failed"


def test_every_method_is_tried():
    assert set(USES) == {name for name in dir(Run) if name[0] != "_"} - {"id"}


@pytest.mark.parametrize("error", [Unavailable, NoSuchRun])
@pytest.mark.parametrize("options", [{}, {"delay": 600}])
@pytest.mark.parametrize("use", USES)
def test_nor_after_a_failed_look_up(dida_client, monkeypatch, use, options, error):
    other = salary.options(**options).enqueue()
    run = found_in_an_outage(lambda: report.find(other.id), monkeypatch, error)
    for _ in range(2):
        with pytest.raises(NoSuchRun, match="not a run of report"):
            USES[use](run)
    assert other.value() == 90_000


@pytest.mark.parametrize("use", ["logs", "stream", "retry"])
def test_nor_by_an_awaitable_handle(dida_client, monkeypatch, use):
    id = salary.enqueue().id
    run = found_in_an_outage(lambda: asyncio.run(report.afind(id)), monkeypatch)

    async def first():
        await (run.retry() if use == "retry" else anext(getattr(run, use)()))

    with pytest.raises(NoSuchRun, match="not a run of report"):
        asyncio.run(first())


def test_the_right_run_works_after_a_failed_look_up(dida_client, monkeypatch):
    id = salary.enqueue().id
    assert found_in_an_outage(lambda: salary.find(id), monkeypatch).value() == 90_000
