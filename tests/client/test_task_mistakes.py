"""Uses of tasks that have gone wrong in other task queues."""

import functools
import uuid

import pytest

import dida
from dida.errors import BadRequest
from dida.functions.definition import definition_of


def negated(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return -function(*args, **kwargs)

    return wrapper


@negated
@dida.task
def wrapped(number: int) -> int:
    return number


@dida.task
def double(number: int) -> int:
    return 2 * number


def test_a_test_runs_the_decorators_above_a_task_as_a_worker_does(dida_client):
    assert wrapped.enqueue(1).value() == dida_client.call(wrapped, 1) == -1


def test_a_uuid_is_a_key_in_a_test_as_it_is_on_the_wire(dida_client):
    key = uuid.UUID(int=7)
    run = double.options(key=key).enqueue(1)
    assert double.options(key=str(key)).enqueue(1).id == double.find(key=str(key)).id == run.id


def test_a_number_is_refused_as_a_key_in_a_test_too(dida_client):
    with pytest.raises(BadRequest, match="got `int`"):
        double.options(key=5).enqueue(1)


def test_an_empty_id_does_not_find_the_newest_run_of_a_test(dida_client):
    double.enqueue(1)
    with pytest.raises(BadRequest, match="length"):
        double.find("").value()


@pytest.mark.parametrize(
    ("first", "second"), [(dida.task, dida.task), (dida.task, dida.operator), (dida.operator, dida.task)]
)
def test_a_variant_of_a_task_leaves_the_original_as_it_was(first, second):
    original = first(lambda: 1, name="Original")
    variant = second(original, name="Variant")
    assert [definition_of(each).name for each in (original, variant)] == ["Original", "Variant"]


def test_an_operator_that_is_declared_again_still_takes_the_new_options():
    original = dida.operator(lambda: 1, name="Original")
    dida.operator(original, name="Renamed")
    assert definition_of(original).name == "Renamed"


def test_a_task_above_another_decorator_marks_that_wrapper():
    wrapper = negated(double)
    dida.task(wrapper, name="Negated")
    assert definition_of(wrapper).name == "Negated"
