"""A soft time limit gives a task no second ending."""

import signal

import pytest

from dida.celery.worker import worker_of
from dida.functions import decisions
from tests.celery.support.one_ending import shop as shop


@pytest.fixture(autouse=True)
def _pooled(shop, monkeypatch):
    monkeypatch.setattr(type(worker := worker_of(shop.app)), "is_pooled", True, raising=False)
    monkeypatch.setitem(vars(worker), "is_pooled", True)
    handler = signal.getsignal(signal.SIGUSR1)
    yield
    signal.signal(signal.SIGUSR1, handler)


@pytest.mark.parametrize("way", ["retry", "retry without raising", "replace"])
def test_a_limit_that_passes_while_the_task_hands_over_lapses(shop, monkeypatch, way):
    def body(task):
        if task.request.retries:
            return 7
        if way == "replace":
            return task.replace(shop.task(lambda: 7, "successor").s())
        raise task.retry(countdown=0, throw=way == "retry")

    def decide_slowly(context, decision, decide=decisions.decide):
        if decision.summary.startswith(("retried", "replaced")):
            signal.raise_signal(signal.SIGUSR1)
        return decide(context, decision)

    monkeypatch.setattr(decisions, "decide", decide_slowly)
    result = shop.send(shop.subject(body, soft_time_limit=1000))
    assert (shop.heard, result.result) == (["ship"], 7)


def test_a_limit_that_passes_while_the_retry_leaves_the_task_lapses(shop):
    def body(task):
        if task.request.retries:
            return 7
        try:
            raise task.retry(countdown=0)
        finally:
            signal.raise_signal(signal.SIGUSR1)

    result = shop.send(shop.subject(body, soft_time_limit=1000))
    assert (shop.heard, result.result) == (["ship"], 7)


def test_a_task_that_goes_on_after_its_retry_keeps_its_limit(shop):
    def body(task):
        if not task.request.retries:
            task.retry(countdown=0, throw=False)
            with pytest.raises(Exception, match="SoftTimeLimitExceeded"):
                signal.raise_signal(signal.SIGUSR1)
            shop.heard.append("interrupted")

    shop.subject(body, soft_time_limit=1000).delay()
    shop.d.advance(1)
    assert shop.heard == ["interrupted"]
