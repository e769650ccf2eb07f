"""Seeded annotations with values, of which a few do not fit or cannot travel."""

import dataclasses
import enum
from collections import OrderedDict, deque
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from random import Random
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic


class Color(enum.Enum):
    RED = "red"


class Name(str):
    pass


NOON = datetime(2020, 1, 1, 12)
IN_PARIS = NOON.replace(tzinfo=ZoneInfo("Europe/Paris"))
LEAVES = [
    (int, [1, 2**70]),
    (float, [1.5, -0.0, 1]),
    (str, ["a", "null[", "é", "**********"]),
    (bool, [True]),
    (bytes, [b"ab"]),
    (datetime, [NOON, NOON.replace(tzinfo=UTC), IN_PARIS]),
    (time, [NOON.time(), IN_PARIS.timetz()]),
    (timedelta, [timedelta(1)]),
    (UUID, [UUID(int=5)]),
    (Decimal, [Decimal("1.10")]),
    (Color, [Color.RED]),
    (PurePosixPath, [PurePosixPath("a")]),
    (int | None, [None, 3]),
    (int | float, [1, 1.0]),
    (Any, [1, [2], {"a": None}, b"b"]),
    (set[int], [{9, 1, 300, 16}]),
    (list[float], [[], [0.5, 1]]),
    (list[datetime], [[NOON], [IN_PARIS]]),
    (pydantic.PositiveInt, [1]),
]
MISFITS = [
    *(float("nan"), float("inf"), [float("-inf")], Decimal("NaN"), Decimal("sNaN"), pydantic.SecretStr("x")),
    *({8, 1}, (1,), deque([1]), {1: 2, "1": 3}, OrderedDict(a={8, 1}), [True], IN_PARIS, b"b", Name("s")),
    *(True, None, "a", 1.0),
]
CHANGES = [
    (int, 7, 8, lambda number: number + 1),
    (float, 0.5, 0.123, lambda number: round(number, 1)),
    (Decimal, Decimal(1), Decimal(-2), abs),
    (list[int] | None, None, [2, 1], lambda numbers: numbers and sorted(numbers)),
]
"""For a record's third field: its annotation, its default, another value, and what its class may do with it."""


class Values:
    """The values of one seed."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.pick = self.random.choice
        self.misfit_share = self.pick([0, 0, 0.03, 0.2])

    def chance(self, share):
        return self.random.random() < share

    def shape(self, depth):
        """Return an annotation, and a function that makes its values."""
        if depth == 0 or self.chance(0.15):
            annotation, examples = self.pick(LEAVES)
            return annotation, lambda: self.pick(MISFITS if self.chance(self.misfit_share) else examples)
        return self.pick([self.container, self.record])(*self.shape(depth - 1), *self.shape(depth - 1))

    def container(self, first, make_first, second, make_second):
        pair = NamedTuple("pair", [("a", first), ("b", second)])  # noqa: UP014 - the types vary
        shapes = [
            (list[first], lambda: [make_first() for _ in range(self.pick([0, 1, 3, 6]))]),
            (dict[str, first], lambda: {"k": make_first(), "l": make_first()}),
            (tuple[first, second], lambda: (make_first(), make_second())),
            (pair, lambda: pair(make_first(), make_second())),
        ]
        return self.pick(shapes)

    def record(self, first, make_first, second, make_second):
        third, default, other, change = self.pick(CHANGES)
        define = self.pick([self.dataclass, self.dataclass, self.struct, self.attrs_class, self.model, self.model])
        kind = define([("a", first), ("b", second), ("c", third, default)], change if self.chance(0.3) else None)

        def make():
            build = dict if self.chance(self.misfit_share) else getattr(kind, "model_construct", kind)
            record = build(a=make_first(), b=make_second(), **self.pick([{}, {"c": other}]))
            if build is kind and self.chance(0.3):
                record.c = other
            if getattr(record, "model_extra", None) is not None:
                record.more = make_first()
            return record

        return kind, make

    def dataclass(self, fields, change):
        if self.chance(0.15):
            fields.append(("_local", int, dataclasses.field(init=False, default=0)))
        namespace = {"__post_init__": lambda it: setattr(it, "c", change(it.c))} if change else {}
        return dataclasses.make_dataclass("Data", fields, namespace=namespace, slots=self.chance(0.3))

    def struct(self, fields, change):
        options = {name: self.chance(0.3) for name in ("omit_defaults", "array_like", "tag")}
        return msgspec.defstruct("Struct", fields, rename=self.pick([None, "upper"]), **options)

    def attrs_class(self, fields, change):
        annotations = {name: annotation for name, annotation, *_ in fields}
        return attrs.define(type("Attrs", (), {"__annotations__": annotations, "c": fields[2][2]}))

    def model(self, fields, change):
        (_, first), (_, second), (_, third, default) = fields
        return pydantic.create_model(
            "Model",
            a=(first, pydantic.Field(serialization_alias=self.pick([None, "A"]))),
            b=(second, ...),
            c=(third, pydantic.Field(default, exclude=self.chance(0.2))),
            __config__={"extra": "allow" if self.chance(0.2) else "ignore"},
            __validators__={"change": pydantic.field_validator("c")(lambda it: change(it))} if change else {},
        )
