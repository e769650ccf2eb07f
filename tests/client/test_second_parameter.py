"""A key survives the step from one parameter to two, although the input's text changes."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import dida
from dida.errors import IdInUse


@dataclass
class Point:
    x: int


@pytest.fixture(params=[True, False], ids=["durable", "plain"])
def keyed(request, dida_client):
    def make(function, hint=Any):
        function.__annotations__ = {"a": hint}
        function.__name__ = function.__qualname__ = "job"
        return dida.task(function).options(key="k", durable=request.param)

    return make


VALUES = [
    *[(Any, each) for each in (1, "1", "word", "", None, Path("p"), [1, 2], {"a": 1, "b": 2})],
    *[(str, each) for each in ("1", 'é"\n', "", "x" * 10**6)],
    *[(bytes, bytes(size)) for size in (3, 500_000, 10**6)],
    (str | None, "word"),
    (Path, Path("p")),
    (Point, Point(1)),
    (list[str], ["x" * 10**6]),
]


@pytest.mark.parametrize(("hint", "value"), VALUES, ids=map(str, range(len(VALUES))))
def test_the_earlier_run_is_found(keyed, hint, value):
    old, new = keyed(lambda a: "old", hint), keyed(lambda a, b=0: "new", hint)
    assert old.enqueue(value).id == new.enqueue(value).id == new.enqueue(a=value).id
    assert [*old.map([value] * 2), "new"] == list(new.map([value] * 3))


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (lambda a, b=0: 0, {"a": 2}),
        (lambda a, b=0: 0, {"a": "1"}),
        (lambda a, b=0: 0, {"a": 1, "b": 0}),
        (lambda a=0, b=0: 0, {"b": 1}),
        (lambda b=0, a=0: 0, {"b": 1}),
    ],
)
def test_another_call_is_refused_and_starts_nothing(keyed, dida_client, function, arguments):
    keyed(lambda a: 0).enqueue(1)
    with pytest.raises(IdInUse, match="order of a dictionary's keys"):
        keyed(function).enqueue(**arguments)
    assert len(dida_client.runs().runs) == 1


def test_two_arguments_are_not_taken_for_one_dictionary(keyed):
    task = keyed(lambda a, b=0: 0)
    task.enqueue(1, 2)
    with pytest.raises(IdInUse):
        task.enqueue({"a": 1, "b": 2})


@dida.task
def pair(a, b=0):
    return [a, b]


@pytest.mark.parametrize("input", [{"a": 1, "b": 2}, [1, 2]])
def test_nor_are_those_of_an_input_without_a_form(dida_client, input):
    assert dida_client.run(input, [pair], key="k").value() == [1, 2]
    with pytest.raises(IdInUse):
        pair.options(key="k").enqueue(input)


def test_an_input_without_a_form_matches_if_it_is_the_first_argument(dida_client):
    assert dida_client.run(1, [pair], key="k").id == pair.options(key="k").enqueue(1).id


def test_another_task_is_refused(keyed):
    keyed(lambda a: 0).enqueue(1)
    with pytest.raises(IdInUse):
        pair.options(key="k").enqueue(1)


def test_the_fixed_task_retries_the_failed_items(dida_client):
    @dida.task(name="inverse", retries=0)
    def old(n: int) -> float:
        return 1 / n

    @dida.task(name="inverse")
    def new(n: int, *, fallback: float = 9.0) -> float:
        return fallback

    list(old.options(key="k").map([1, 0], return_exceptions=True))
    assert list(new.options(key="k").map([1, 0], retry_failed=True)) == [1.0, 9.0]
