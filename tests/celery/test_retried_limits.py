"""After `dida retry`, a task gets the larger of its message's time limits and its code's."""

import pytest

from dida.protocols.wire.durable import Retry
from tests.celery.support.control import app, d  # noqa: F401


def run_of(client, result):
    return client.find(client.runs(tags={"task_id": result.id}).runs[0]["run"])


@pytest.fixture
def seen():
    return []


@pytest.fixture
def task(app, seen):  # noqa: F811
    @app.task(name="shop.stocktake", bind=True, shared=False, lazy=False)
    def stocktake(self, *retries):
        seen.append(tuple(self.request.timelimit))
        if self.request.retries < len(retries):
            raise self.retry(**{"countdown": 0} | retries[self.request.retries])
        raise ValueError

    return stocktake


@pytest.mark.parametrize(
    ("sent", "code", "expected"),
    [
        ((2, 1), (60, 50), (60, 50)),
        ((9, 1), (3, 2), (9, 2)),
        ((2, None), (None, 1), (2, 1)),
        ((3, 1), (None, 60), (3, 1)),
    ],
)
@pytest.mark.parametrize("in_settings", [False, True])
def test_each_limit_is_the_larger_one_or_the_only_one(d, task, seen, sent, code, expected, in_settings):  # noqa: F811
    result = task.apply_async(time_limit=sent[0], soft_time_limit=sent[1])
    if in_settings:
        task.app.conf.update(task_time_limit=code[0], task_soft_time_limit=code[1])
    else:
        task.time_limit, task.soft_time_limit = code
    run_of(d, result).retry()
    d.advance(1)
    assert seen == [sent, expected]


def test_a_retry_of_the_task_itself_keeps_the_limit_or_sets_its_own(d, task, seen):  # noqa: F811
    task.time_limit = 60
    result = task.apply_async(({}, {"time_limit": 1}), time_limit=2)
    d.advance(1)
    run_of(d, result).retry()
    d.advance(1)
    assert [hard for hard, _ in seen] == [2, 2, 1, 60, 60, 1]


def test_each_retry_of_a_waiting_task_raises_its_limit_also_without_an_id(d, task, seen):  # noqa: F811
    result = task.apply_async(({"countdown": 900},) * 2, time_limit=2)
    for task.time_limit in (30, 60):
        d.system.durable.ledger.answer(Retry(run_of(d, result).id))
        d.advance(1)
    assert [hard for hard, _ in seen] == [2, 30, 60]
