"""A long list of records is checked by columns, and any odd part still gets the closer look."""

from copy import deepcopy
from dataclasses import dataclass, make_dataclass, replace
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from dida.errors import InvalidValue
from dida.functions import columns, comparison, encoding, json_text, unset_fields
from dida.functions.comparison import differences
from dida.functions.encoding import Codec, codec
from dida.functions.json_text import to_json


@dataclass
class Item:
    id: int
    price: float = 1.5
    more: Any = None


def items(more):
    return [Item(number, more=[1]) for number in range(50)] + [Item(50, more=more)]


def test_ordinary_records_need_no_walk(monkeypatch):
    monkeypatch.setattr(json_text, "_sort_sets", pytest.fail)
    monkeypatch.setattr(comparison, "_parts", pytest.fail)
    assert codec(list[Item]).encode(items({"a": [None]}), "it").endswith('{"a":[null]}}]')


def test_a_set_among_them_is_sorted():
    assert to_json(items({"a": ({8, 1, 0},)}), "it").endswith("[[0,1,8]]}}]")


@pytest.mark.parametrize("odd", [float("nan"), [float("inf")], pydantic.SecretStr("a")])
def test_what_json_would_lose_is_refused(odd):
    with pytest.raises(InvalidValue):
        to_json(items(odd), "it")


ZONED = datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("sent", "received"),
    [(1, 2), ({"a": 1}, {"b": 1}), ([[1], []], [[], [1]]), (b"a", b"b"), (ZONED, ZONED), (Item(1), Item(1, 2.5))],
)
def test_a_difference_among_them_is_found(sent, received):
    ours = items(sent)
    theirs = [*ours[:-1], replace(ours[-1], more=received)]
    found = list(differences(ours, theirs, list[Item], {Item}))
    assert found and all(each.path.startswith("[50].more") for each in found)


def test_a_change_deep_in_a_value_does_not_make_each_level_read_all_below_it(monkeypatch):
    def nested(value):
        for _ in range(50):
            value = [*range(10), value]
        return value

    tries = []
    monkeypatch.setattr(comparison, "are_identical", lambda *arguments: tries.append(arguments) or False)
    assert len(list(comparison.differences(nested(1), nested(2), list, ()))) == 1
    assert len(tries) == comparison.MAX_NESTED_TRIES


@dataclass
class Node:
    left: Any = None
    right: Any = None


def test_a_tree_takes_a_few_columns_for_each_level(monkeypatch):
    def tree(depth):
        return Node(tree(depth - 1), tree(depth - 1)) if depth else None

    counted, inner = [], columns._inner_columns
    monkeypatch.setattr(columns, "_inner_columns", lambda *arguments: counted.append(1) or inner(*arguments))
    assert columns.is_written_as_is(tree(10)) and columns.are_identical(tree(10), tree(10), pytest.fail)
    assert len(counted) < 150
    assert not columns.are_identical(Node(tree(8), Node(1)), Node(tree(8), Node(2)), pytest.fail)


def test_many_classes_are_sorted_out_in_one_pass(monkeypatch):
    kinds = [make_dataclass(f"Kind{number}", ["value"]) for number in range(30)]
    records = [kind(number) for number in range(70) for kind in kinds]
    monkeypatch.setattr(columns, "compress", pytest.fail)
    assert columns.is_written_as_is(records) and columns.are_identical(records, deepcopy(records), pytest.fail)
    assert not columns.are_identical(records, [*records[:-1], kinds[-1](0)], pytest.fail)


@dataclass
class Visit:
    at: datetime


def visits(count):
    return [Visit(datetime(2026, 10, 25, 1, 30, fold=at % 2, tzinfo=ZoneInfo("Europe/Lisbon"))) for at in range(count)]


@pytest.mark.parametrize("role", ["is_argument", "is_result"])
def test_times_whose_zones_travel_in_a_shape_need_no_walk(monkeypatch, role):
    monkeypatch.setattr(comparison, "_parts", pytest.fail)
    assert Codec(list[Visit], **{role: True}).encode(visits(50), "it").endswith('01:30:00Z"}]')


def test_a_zone_that_no_shape_carries_is_still_noted(monkeypatch):
    noted = []
    monkeypatch.setattr(encoding, "_note_time_zone", lambda where, zone: noted.append(zone))
    Codec(list[Visit]).encode(visits(50), "it")
    assert noted == ["Europe/Lisbon"] * 50


def test_a_zoned_time_that_would_arrive_as_another_moment_still_differs():
    sent = visits(50)
    received = [Visit(datetime.fromisoformat(each.at.isoformat())) for each in sent]
    received[7] = received[6]
    assert [each.path for each in differences(sent, received, list[Visit], (), keeps_zones=True)] == ["[7].at"]


def test_the_search_for_colliding_keys_reads_a_table_by_columns(monkeypatch):
    monkeypatch.setattr(encoding, "records_in", pytest.fail)
    rows = [{"id": number, "at": datetime(2026, 1, 1), "item": Item(number, more={1: 2})} for number in range(50)]
    assert Codec(list[dict[str, Any]], is_result=True).encode(rows, "it").endswith('{"1":2}}}]')


@pytest.mark.parametrize("odd", [{1: 0, "1": 0}, ({1: 0, "1": 0},), Item(0, more={1: 0, "1": 0})])
def test_colliding_keys_in_one_row_of_a_table_are_refused(odd):
    rows = [{"more": {number: 0}} for number in range(50)] + [{"more": odd}]
    with pytest.raises(InvalidValue, match="two keys"):
        Codec(list[dict[str, Any]], is_result=True).encode(rows, "it")


class Named(pydantic.BaseModel):
    name: str


class Team(pydantic.BaseModel):
    members: list[Named] = []


class Member(Named):
    """In a `Team` it is written as a `Named`, and so without its team."""

    team: Any = None


class Player(Member):
    @pydantic.field_serializer("team")
    def without_players(self, team):
        return "ours"


@pytest.mark.parametrize("kind", [Member, Player])
def test_models_that_refer_to_each_other_beside_their_json_are_read_once(monkeypatch, kind):
    team = Team()
    team.members = [kind(name=f"member {number}", team=team) for number in range(100)]
    value = team if kind is Member else team.members
    inner = columns._inner_columns

    def limited(kind, parts):
        assert len(parts) <= 100
        return inner(kind, parts)

    monkeypatch.setattr(columns, "_inner_columns", limited)
    assert to_json(value, "it").count("member ") == 100


class Labelled(Named):
    @property
    def labels(self):
        return {8, 1, 0}

    def model_dump(self, **options):
        return {**super().model_dump(**options), "labels": list(self.labels)}


def test_a_set_that_a_models_own_dump_adds_is_sorted():
    assert to_json([Labelled(name="a") for _ in range(100)], "it").endswith('"labels":[0,1,8]}]')


class Row(pydantic.BaseModel, extra="allow"):
    more: Any = ()


def test_ordinary_models_need_no_walk(monkeypatch):
    monkeypatch.setattr(json_text, "_sort_sets", pytest.fail)
    monkeypatch.setattr(comparison, "_parts", pytest.fail)
    rows = [Row(more=[Row(more=None), [number]]) for number in range(100)]
    assert to_json([*rows, Row(), Row()], "it").endswith('{"more":[]}]')
    assert not list(differences(rows, deepcopy(rows), list[Row], {Row}))


def test_the_extra_fields_of_models_get_the_closer_look():
    rows = [Row() for _ in range(100)]
    assert to_json([*rows, Row(extra={8, 1, 0})], "it").endswith('"extra":[0,1,8]}]')
    found = differences([*rows, Row(extra=1)], [*rows, Row(extra=2)], list[Row], {Row})
    assert [each.path for each in found] == ["[100].extra"]


class WideRow(Row):
    wide: int = 0


@pytest.mark.parametrize(
    "odd", [WideRow(more=1), Row(more=Row()), Row(more=[Row()]), Row(more={"a": Row()}), Row(more=1, extra=Row())]
)
def test_each_model_of_a_long_list_keeps_its_own_unset_fields(monkeypatch, odd):
    rows = [Row(), odd, *(Row(more=number) if number % 2 else Row() for number in range(20))]
    by_columns = unset_fields.describe_unset(rows)
    monkeypatch.setattr(unset_fields, "are_flat_models", lambda items: False)
    assert by_columns == unset_fields.describe_unset(rows)
