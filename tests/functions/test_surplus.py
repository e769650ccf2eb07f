"""Finding out whether a sole argument could be read as several takes no memory for its items."""

import json

import pytest

import dida
from dida.functions import signature
from dida.functions.call_shapes import shape_of
from dida.functions.definition import definition_of


def notify(users: list[int] | dict[str, int], dry_run: bool = False) -> None: ...


@pytest.mark.parametrize(
    ("value", "could_be_spread"),
    [([1, 2], True), ([], True), ({"users": 1, "dry_run": 0}, True), ([1, 2, 3], False), ({"users": 1, "x": 2}, False)],
)
def test_only_a_value_without_surplus_items_is_split(monkeypatch, value, could_be_spread):
    found = definition_of(dida.task(notify)).signature
    if not could_be_spread:
        monkeypatch.setattr(signature, "_read_array", pytest.fail)
        monkeypatch.setattr(signature, "_read_object", pytest.fail)
    sole = found.sole_argument(found.encode((value,), {})._replace(shape=shape_of([value], {})))
    assert json.loads(sole.texts[0]) == value
    assert ("json" not in sole.forms) == could_be_spread
