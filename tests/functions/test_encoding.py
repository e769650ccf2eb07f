"""Typed values survive the trip through text, and bad ones are named."""

import enum
import io
import math
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import attrs
import pydantic
import pytest

from dida.errors import InvalidValue
from dida.functions.encoding import codec, encode


@dataclass
class Order:
    items: dict[str, int]


@attrs.define
class Point:
    x: float


class Colour(enum.Enum):
    RED = "red"


class Inner(pydantic.BaseModel):
    age: int


class Model(pydantic.BaseModel):
    inner: Inner


VALUES = [
    (str, '"quoted"'), (int, 3), (bool, False), (None, None), (bytes, b"\0"), (set[str], {"b", "a"}),
    (tuple[int, str], (1, "a")), (Order, Order({"tea": 2})), (Point, Point(1.5)), (Colour, Colour.RED),
    (datetime, datetime(2026, 1, 1, tzinfo=UTC)), (Decimal, Decimal("1.10")), (UUID, UUID(int=1)),
    (list[Model], [Model(inner=Inner(age=1))]), (str | None, "null"), (Any, "text"), (Any, "12"), (Any, [1]), (Any, ""),
]  # fmt: skip


@pytest.mark.parametrize(("kind", "value"), VALUES)
def test_round_trip(kind, value):
    assert codec(kind).decode(codec(kind).encode(value, "x"), "x") == value


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [(date, "2026-01-02", date(2026, 1, 2)), (Colour, "red", Colour.RED), (Literal["a"], "a", "a"), (Any, "{x", "{x")],
)
def test_strings_need_no_quotes(kind, text, value):
    assert codec(kind).decode(text, "x") == value


@pytest.mark.parametrize(
    ("kind", "text", "named"),
    [
        (Order, '{"items": 1}', "$.items"),
        (Order, "{}", "`items`"),
        (Model, '{"inner": {}}', "inner.age"),
        (int, "x", "int"),
    ],
)
def test_an_invalid_value_names_the_field_in_one_line(kind, text, named):
    with pytest.raises(InvalidValue) as caught:
        codec(kind).decode(text, "x")
    assert named in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_schema_has_its_fields_at_the_top_and_its_references_resolve():
    assert codec(Order).schema["required"] == ["items"]
    assert "Inner" in codec(list[Model]).schema["$defs"]


class Account(pydantic.BaseModel):
    tags: set[str] = pydantic.Field(set(), alias="Tags")
    password: pydantic.SecretStr | None = None
    score: float | None = None


def test_nested_sets_are_sorted_and_dictionaries_keep_their_order():
    letters = list("abcdefghij")
    value = {"z": [Point(set(letters))], "a": Account(Tags=set(letters)), "m": {None, *letters}}
    assert list(codec(Any).decode(codec(Any).encode(value, "it"), "it").items()) == [
        ("z", [{"x": letters}]),
        ("a", {"Tags": letters, "password": None, "score": None}),
        ("m", [*letters, None]),
    ]
    assert codec(dict[str, set[int]]).encode({"z": {10, 9}, "a": set()}, "it") == '{"z":[9,10],"a":[]}'


@pytest.mark.parametrize("value", [math.inf, [Point(math.nan)], Account(score=math.inf), [Account(password="x")]])
def test_a_value_that_json_would_lose_is_refused(value):
    with pytest.raises(InvalidValue, match="cannot encode it"):
        codec(Any).encode(value, "it")


def test_a_decoded_dataclass_keeps_its_defaults_when_it_is_encoded_again():
    @dataclass(frozen=True)
    class Line:
        item: str
        count: int = 1

    lines = codec(dict[str, list[Line]])
    decoded = lines.decode('{"a": [{"item": "tea"}]}', "input")
    assert lines.encode(decoded, "result") == '{"a":[{"item":"tea","count":1}]}'


def test_binary_data_in_the_wrong_place_is_refused_with_advice():
    class Text(pydantic.BaseModel):
        data: bytes

    class Binary(Text, ser_json_bytes="base64", val_json_bytes="base64"):
        pass

    with pytest.raises(InvalidValue, match='ser_json_bytes="base64"'):
        codec(Text).encode(Text(data=b"\x9c"), "it")
    assert codec(Binary).decode(codec(Binary).encode(Binary(data=b"\x9c"), "it"), "it").data == b"\x9c"
    with pytest.raises(InvalidValue, match="store the file with blobs"):
        encode(io.BytesIO(), "it")
