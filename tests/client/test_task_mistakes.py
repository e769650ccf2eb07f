"""Uses of tasks that have gone wrong in other task queues."""

import functools

import dida


def negated(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return -function(*args, **kwargs)

    return wrapper


@negated
@dida.task
def wrapped(number: int) -> int:
    return number


def test_a_test_runs_the_decorators_above_a_task_as_a_worker_does(dida_client):
    assert wrapped.enqueue(1).value() == dida_client.call(wrapped, 1) == -1
