"""Celery's `retry` is a failure only if there was an error."""

import pytest

from dida.celery.delivery import Delivery
from tests.celery.support.control import app, d  # noqa: F401


def bare(task):
    raise task.retry(countdown=0)


def without_raising(task):
    task.retry(countdown=0, throw=False)


def with_exc(task):
    raise task.retry(countdown=0, exc=OSError("down"))


def in_except(task):
    try:
        raise OSError("down")
    except OSError:
        task.retry(countdown=0)


@pytest.mark.parametrize(
    ("retry", "has_failed"), [(bare, False), (without_raising, False), (with_exc, True), (in_except, True)]
)
def test_only_a_retry_with_an_error_counts_against_its_worker(app, d, monkeypatch, retry, has_failed):  # noqa: F811
    continuations = []
    original = Delivery._continue

    def spy(*arguments, **options):
        try:
            original(*arguments, **options)
        except BaseException as asked:
            continuations.append(asked.continuation)
            raise

    monkeypatch.setattr(Delivery, "_continue", spy)

    @app.task(name="shop.poll", bind=True, shared=False, lazy=False)
    def poll(self):
        if not self.request.retries:
            retry(self)

    poll.delay()
    d.advance(1)
    assert [each.is_failure for each in continuations] == [has_failed]
