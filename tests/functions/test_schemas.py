"""A schema says which strings are times, wherever they are."""

import json
from dataclasses import dataclass
from datetime import datetime, time
from typing import Annotated, Generic, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

from dida.functions.schemas import schema_of

T = TypeVar("T")


@dataclass
class Node:
    name: str
    at: datetime
    next: "Node | None" = None


@dataclass
class Box(Generic[T]):
    item: T


class Pair(NamedTuple):
    at: datetime
    name: str


class Row(TypedDict):
    at: datetime


class Opened(msgspec.Struct, tag=True, rename="upper"):
    at: datetime


class Closed(msgspec.Struct, tag=True, rename="upper"):
    at: str


@pytest.mark.parametrize(
    "annotation",
    [
        *(datetime, datetime | int | None, list[datetime] | str, dict[str, datetime], tuple[str, datetime]),
        *(Node, list[Node | None], Box[datetime] | None, Pair, Row, Closed | Opened | None),
        Annotated[datetime, msgspec.Meta(title="When")] | None,
    ],
)
def test_each_datetime_and_no_other_string_has_a_format(annotation):
    schema = schema_of(annotation)
    copies = 2 if annotation is Node else 1  # a recursive class is both at the top and among the definitions
    assert json.dumps(schema).count('"format": "iso-date-time"') == copies


def test_the_format_is_at_the_right_member():
    found = schema_of(Closed | Opened)["$defs"]
    assert ("format" in found["Opened"]["properties"]["AT"], found["Closed"]["properties"]["AT"]) == (
        True,
        {"type": "string"},
    )


def test_the_format_is_at_the_right_position():
    class Left(msgspec.Struct, tag=True, array_like=True):
        at: datetime
        name: str

    assert ["format" in each for each in schema_of(Pair)["prefixItems"]] == [True, False]
    assert ["format" in each for each in schema_of(Left)["prefixItems"]] == [False, True, False]


def test_a_rule_on_time_zones_is_stated():
    class Meeting(pydantic.BaseModel):
        aware: pydantic.AwareDatetime
        naive: pydantic.NaiveDatetime
        any: datetime

    fields = schema_of(Meeting)["properties"].values()
    assert [each.get("x-time-zone") for each in fields] == [True, False, None]
    assert schema_of(Annotated[time, msgspec.Meta(tz=True)])["x-time-zone"] is True
