"""A value arrives equal to what was sent, or is refused with the name of the field."""

import dataclasses
import logging
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import ip_address
from pathlib import Path
from random import Random
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
import typing_extensions
from pydantic import AliasChoices, AliasPath, BaseModel, Field, PositiveInt

import dida
from dida.errors import InvalidValue
from dida.functions import pydantic_types
from dida.functions.encoding import Codec, codec
from dida.functions.json_text import MAX_DEPTH
from dida.functions.warnings import DidaWarning
from tests.support.examples import examples

T = TypeVar("T")


def trip(kind, value):
    return Codec(kind).decode(Codec(kind).encode(value, "it"), "it")


class Order(BaseModel):
    discount: int = Field(0, validation_alias="Discount")


class Cents(BaseModel):
    price: int

    @pydantic.field_validator("price")
    @classmethod
    def from_euros(cls, price):
        return 100 * price


def test_a_validation_alias_survives_calls_signals_and_state(dida_client):
    @dida.operator
    def price(order: Order) -> Order:
        return order

    @dida.flow
    async def checkout(flow, order: Order) -> list[int]:
        return [(await flow.call(price, order)).discount, (await flow.signal("more", Order)).discount]

    run = dida_client.run('{"Discount": 30}', [checkout])
    run.signal("more", Order(Discount=5))
    assert run.value() == [30, 5]
    dida_client.state.set("order", Order(Discount=30))
    assert dida_client.state.get("order", Order).discount == 30


def test_a_validator_that_converts_twice_is_refused_everywhere(dida_client):
    @dida.operator
    def keep(item: Cents) -> int:
        return item.price

    @dida.flow
    async def wait(flow) -> Cents:
        return await flow.signal("item", Cents)

    d, item = dida_client, Cents(price=5)
    run = d.submit(wait)
    assert d.run('{"price": 5}', [keep]).value() == 500
    for send in (
        lambda: d.call(keep, item),
        lambda: d.call("keep", item),
        lambda: d.run([item], [keep]),
        lambda: d.state.set("k", {"items": [item]}),
        lambda: d.state.update("k", Cents, lambda old: old, default=item),
        lambda: run.signal("item", item),
    ):
        with pytest.raises(InvalidValue, match="price would arrive as 50000 instead of 500"):
            send()
    run.signal("item", {"price": 5})
    assert "price would arrive as 50000" in run.outcome().reason


def test_what_correct_programs_rely_on_is_not_refused():
    class Handle:
        """It has no equality."""

    class Base(BaseModel, arbitrary_types_allowed=True):
        name: str
        cache: int = Field(0, exclude=True)
        handle: Annotated[Any, pydantic.AfterValidator(lambda _: Handle()), pydantic.PlainSerializer(str)] = None
        extra: Any = None
        _private: int = 0

    class Derived(Base):
        more: int = 1

    @attrs.define(eq=False)
    class Unequal:
        x: int
        _cache: dict = attrs.field(init=False, factory=dict)

    sent = Derived(name="a", cache=7, handle=1, extra={1: (date(2026, 1, 2), Order())})
    sent._private = 3
    received = trip(Base, sent)
    assert (type(received), received.cache, received.extra) == (Base, 0, {"1": ["2026-01-02", {"discount": 0}]})
    (used := Unequal(1))._cache["a"] = 1
    assert trip(Unequal, used).x == 1
    assert trip(Order, {"Discount": 3}).discount == 3
    assert trip(list[UUID], (str(UUID(int=1)),)) == [UUID(int=1)]


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    name: str = Field("", validation_alias="Name")


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    name: str = Field("", serialization_alias="dogName")


class Twin(Order):
    pass


class Other(BaseModel):
    discount: int = Field(0, validation_alias="Discount")


@pydantic.dataclasses.dataclass
class Checked:
    count: int = Field(gt=0, validation_alias="Count")


@pydantic.dataclasses.dataclass
class Binary:
    data: bytes
    count: PositiveInt = 1


@dataclass
class Line:
    count: PositiveInt
    following: "Line | None" = None


@attrs.define
class Basket:
    counts: dict[str, PositiveInt | None]


@dataclass
class Box(Generic[T]):
    item: T


class Row(TypedDict):
    count: PositiveInt


class Pair(NamedTuple):
    name: str
    count: PositiveInt


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (PositiveInt, 5, "-5"),
        (PositiveInt | None, None, "0"),
        (list[PositiveInt], [1], "[1, -1]"),
        (Annotated[str, Field(max_length=2)], "ab", "abc"),
        (Annotated[bytes, Field(max_length=2)], b"\xff\0", '"YWJj"'),
        (Annotated[list[Basket], Field(min_length=1)], [Basket({})], "[]"),
        (pydantic.HttpUrl, pydantic.HttpUrl("https://example.org/a"), "nonsense"),
        (Cat | Dog, Dog(name="Rex"), '{"kind": "cow"}'),
        (list[Annotated[Cat | Dog, Field(discriminator="kind")]], [Cat(Name="Tom"), Dog(name="Rex")], "[{}]"),
        (Checked, Checked(Count=2), '{"Count": 0}'),
        (Box[Checked], Box(Checked(Count=2)), '{"item": {"Count": 0}}'),
        (Binary, Binary(b"\xff"), '{"data": "", "count": 0}'),
        (Line, Line(1, Line(2)), '{"count": 1, "following": {"count": 0}}'),
        (Basket, Basket({"a": 1, "b": None}), '{"counts": {"a": 0}}'),
        (Box[PositiveInt], Box(1), '{"item": 0}'),
        (Row, {"count": 1}, '{"count": 0}'),
        (Pair, Pair("a", 1), '["a", 0]'),
    ],
)
def test_pydantic_validates_its_own_annotations_wherever_they_are(kind, good, bad):
    assert trip(kind, good) == good
    with pytest.raises(InvalidValue, match="invalid it"):
        Codec(kind).decode(bad, "it")


def test_a_field_as_a_default_gives_its_value_and_its_limits(dida_client):
    @dida.operator
    def one(n: int = Field(3, gt=0)) -> int:
        return n

    @dida.operator
    def two(name: str = Field(min_length=1), n: int = Field(3, gt=0)) -> int:
        return n

    d = dida_client
    assert [d.call(one), d.run("", [one]).value(), d.call(two, "a"), d.call(two, "a", 4)] == [3, 3, 3, 4]
    for call in ((one, 0), (two,), (two, ""), (two, "a", 0)):
        with pytest.raises(InvalidValue):
            d.call(*call)
    assert two.__dida__.describe()["schema"]["input"]["properties"]["n"]["exclusiveMinimum"] == 0


@pytest.mark.parametrize(
    ("kind", "value", "named"),
    [
        (Order | Other, Other(), "from Other to Order"),
        (list[str], [b"hello"], r"\[0\] would arrive changed, from bytes to str"),
        (bytes, "abcd", "from str to bytes"),
        (float, 2**60 + 1, "from int to float"),
    ],
)
def test_a_value_that_would_change_its_type_is_refused(kind, value, named):
    with pytest.raises(InvalidValue, match=named):
        Codec(kind).encode(value, "it")


def test_a_decimal_keeps_the_digits_of_a_json_number(dida_client):
    class Payment(BaseModel):
        amounts: list[Decimal]

    @dida.operator
    def send(amount: Decimal, payment: Payment) -> str:
        return f"{amount} {payment.amounts[0]}"

    for input in (
        '[1.000000000000000001, {"amounts": [2.10]}]',
        '{"amount": 1.000000000000000001, "payment": {"amounts": [2.10]}}',
    ):
        assert dida_client.run(input, [send]).result().output == "1.000000000000000001 2.10"


def test_untyped_bytes_get_a_warning(dida_client):
    @dida.operator
    def raw():
        return {"body": b"hello"}

    with pytest.warns(DidaWarning, match=r"raw: \['body'\] of result is bytes.*add the annotation"):
        run = dida_client.submit(raw)
    assert "base64" in run.status().warnings[0]


@pytest.mark.parametrize("fold", [0, 1])
def test_a_time_keeps_its_instant_and_the_loss_of_its_zone_is_logged(caplog, fold):
    sent = datetime(2027, 10, 31, 1, 30, tzinfo=ZoneInfo("Europe/Lisbon"), fold=fold)
    with caplog.at_level(logging.WARNING, "dida"):
        assert (
            codec(datetime).decode(codec(datetime).encode(sent, f"time {fold}"), "it").timestamp() == sent.timestamp()
        )
        codec(datetime).encode(sent.astimezone(UTC), "another time")
    assert [f"time {fold} keeps only its UTC offset" in each for each in caplog.messages] == [True]


def test_numpy_scalars_travel_as_python_values():
    sent = [
        np.int64(1),
        np.float32(0.5),
        np.float64(0.1),
        np.bool_(True),
        np.str_("a"),
        np.datetime64("2026-01-02T03", "ns"),
    ]
    assert trip(Any, sent) == [1, 0.5, 0.1, True, "a", "2026-01-02T03:00:00"]
    assert trip(Box[int], Box(np.uint8(3))) == Box(3)
    for lossy, text in ((np.float32("nan"), "nan has no JSON form"), (np.arange(2), "tolist")):
        with pytest.raises(InvalidValue, match=text):
            trip(Any, [lossy])


@pytest.mark.parametrize("depth", [MAX_DEPTH + 1, 100_000])
def test_json_has_a_limit_on_its_depth(depth):
    deepest = "[" * MAX_DEPTH + '"[[["' + "]" * MAX_DEPTH
    value = codec(Any).decode(deepest, "it")
    assert codec(Any).encode(value, "it") == deepest
    with pytest.raises(InvalidValue, match=f"more than {MAX_DEPTH} levels"):
        codec(Any).decode("[" * depth + "]" * depth, "it")
    with pytest.raises(InvalidValue, match=f"more than {MAX_DEPTH} levels"):
        codec(Any).encode([value], "it")
    assert trip(Any, "[" * depth) == "[" * depth


class Generator:
    """Makes a random type, and a function that makes its values. `lossy` is True if a validator may change them."""

    def __init__(self, random):
        self.random, self.lossy, self.count = random, False, 0

    def any(self, depth, in_model=False):
        random = self.random
        if depth and random.random() < 0.6:
            return self.record(depth, in_model)
        if depth and random.random() < 0.7:
            kind, make = self.any(depth - 1, in_model)
            return random.choice(
                [
                    (list[kind], lambda: [make(), make()]),
                    (dict[str, kind], lambda: {"k": make()}),
                    (tuple[int, kind], lambda: (1, make())),
                    (kind | None, make),
                ]
            )
        return random.choice(
            [
                (int, lambda: random.randrange(1, 2**70)),
                (PositiveInt, lambda: random.randrange(1, 99)),
                (float, random.random),
                (str, lambda: random.choice(["", "null", '"a"', "é\n", "[1]"])),
                (bytes, lambda: b"hello"),
                (Decimal, lambda: Decimal(random.randrange(10**25)).scaleb(-20)),
                (UUID, lambda: UUID(int=random.getrandbits(128))),
                (datetime, lambda: datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=random.random())),
                (frozenset[int], lambda: frozenset(random.sample(range(99), 3))),
            ]
        )

    def record(self, depth, in_model):
        self.count += 1
        name, library = (
            f"Type{self.count}",
            self.random.choice(["pydantic", "dataclass", *["attrs", "struct"] * (not in_model)]),
        )
        members = {
            f"f{n}": self.any(depth - 1, in_model or library == "pydantic") for n in range(self.random.randint(1, 3))
        }
        if library == "pydantic":
            fields = {key: (kind, self.field(key, make)) for key, (kind, make) in members.items()}
            if self.random.random() < 0.1:
                self.lossy = True
                fields["f9"], members["f9"] = (
                    (Annotated[int, pydantic.AfterValidator(lambda n: 2 * n)], 0),
                    (int, lambda: 1),
                )
            config = {"extra": self.random.choice(["ignore", "forbid", "allow"])}
            model = pydantic.create_model(name, __config__=config, **fields)
            return model, lambda: model.model_construct(**{key: make() for key, (_, make) in members.items()})
        pairs = [(key, kind) for key, (kind, _) in members.items()]
        made = {
            "dataclass": lambda: dataclasses.make_dataclass(name, [(*pair, field(compare=True)) for pair in pairs]),
            "attrs": lambda: attrs.make_class(name, {key: attrs.field(type=kind) for key, kind in pairs}),
            "struct": lambda: msgspec.defstruct(name, pairs, rename=str.upper),
        }[library]()
        return made, lambda: made(*(make() for _, make in members.values()))

    def field(self, name, make):
        options = self.random.choice(
            [
                {},
                {"alias": name.upper()},
                {"validation_alias": f"in_{name}"},
                {"serialization_alias": f"out_{name}"},
                {"validation_alias": AliasChoices(f"a_{name}", f"b_{name}"), "serialization_alias": f"out_{name}"},
                {"validation_alias": AliasPath(f"path_{name}", 1, "value")},
            ]
        )
        return Field(**options, **self.random.choice([{}, {"default_factory": make}]))


def test_generated_types_round_trip_unless_a_validator_changes_them():
    refused = 0
    seeds = examples(300)
    for seed in range(seeds):
        generator = Generator(Random(seed))
        kind, make = generator.record(3, False)
        value = make()
        if generator.lossy:
            with pytest.raises(InvalidValue, match="f9 would arrive as"):
                trip(kind, value)
            refused += 1
        else:
            assert trip(kind, value) == value, seed
    assert seeds / 30 < refused < seeds / 3


class Tagged(typing_extensions.TypedDict):
    count: int


class Either(BaseModel):
    amount: str | Decimal = ""
    day: date | str = ""
    order: dict | Order = {}
    counts: dict[int | str, int] = {}
    rest: Annotated[dict[str, int], pydantic.AfterValidator(lambda it: dict(list(it.items())[1:]))] = {}
    row: Tagged | None = None
    extra: Any = None


@pytest.mark.parametrize(
    "given",
    [
        {"amount": Decimal("1.5")},
        {"day": "2026-01-01"},
        {"order": Order()},
        {"counts": {1: 1, "1": 2}},
        {"rest": {"a": 1, "b": 2, "c": 3}},
        {"extra": {1: "a", "1": "b"}},
    ],
)
def test_another_member_of_a_union_and_a_lost_key_are_refused(given):
    with pytest.raises(InvalidValue, match=f"{min(given)} would arrive"):
        trip(Either, Either(**given))


def test_a_union_does_not_affect_the_fields_beside_it():
    sent = Either(extra=Decimal("1.5")).model_copy(update={"row": {"count": 1, "more": 2}})
    assert trip(Either, sent) == Either(extra="1.5", row={"count": 1})


def test_untyped_keys_that_collide_are_refused(dida_client):
    with pytest.raises(InvalidValue, match="key"):
        dida_client.state.set("k", [{1: "a", "1": "b"}])


def test_the_error_about_keys_that_collide_quotes_no_value(dida_client):
    @dida.operator
    def pins():
        return {1: "hunter2", "1": "hunter2"}

    shown = dida_client.submit(pins).outcome().reason
    assert "would arrive as the same string" in shown and "hunter2" not in shown


def test_a_field_that_is_neither_given_nor_compared_may_differ():
    @dataclass
    class Timed:
        n: int
        made: float = field(init=False, compare=False)

        def __post_init__(self):
            self.made = Random().random()

    assert trip(Timed, Timed(1)) == Timed(1)


@dataclass
class Charge:
    amount: int = 0


@dataclass
class Refund:
    cents: int = 0


@dataclass
class Receipt:
    amount: int
    note: str


class Kitten(Other):
    pass


class Sparse(BaseModel):
    count: int = Field(1, exclude_if=lambda count: count == 0)


@pytest.mark.parametrize(("kind", "value"), [(Charge, Refund(7)), (Order | Other, Kitten()), (Sparse, Sparse(count=0))])
def test_a_record_that_would_arrive_as_defaults_or_another_class_is_refused(kind, value):
    with pytest.raises(InvalidValue, match="would arrive"):
        trip(kind, value)


class ByName(BaseModel, validate_by_alias=False, validate_by_name=True):
    count: int = Field(0, validation_alias="Count")


@dataclass
class Login:
    at: pydantic.AwareDatetime


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "sent", "received"),
    [
        (Charge, Receipt(7, "more"), Charge(7)),
        (Either, Either(extra={True: 1, 1e-7: 2}), Either(extra={"true": 1, "1e-07": 2})),
        (ByName, ByName(count=3), ByName(count=3)),
        (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, to_lower=True)], " Ada ", "ada"),
        (pydantic.Base64Str, "hello", "hello"),
        (pydantic.Json[list[int]], [1], [1]),
        (pydantic.AwareDatetime, NOON, NOON),
        (Login, Login(NOON), Login(NOON)),
        (list[pydantic.IPvAnyAddress], [ip_address("::1")], [ip_address("::1")]),
        (pydantic.DirectoryPath, Path("/"), Path("/")),
    ],
)
def test_what_an_annotation_asks_for_is_not_refused(kind, sent, received):
    assert trip(kind, sent) == received


@pytest.mark.parametrize(
    ("kind", "bad"),
    [
        (Annotated[int, Field(description="n")], "true"),
        (Annotated[int, Field(description="n"), msgspec.Meta(ge=0)], "-1"),
        (Annotated[int, Field(le=9), msgspec.Meta(ge=0)], "-1"),
        (Annotated[int, Field(le=9), msgspec.Meta(ge=0)], "10"),
    ],
)
def test_pydantic_metadata_leaves_the_other_checks_on(kind, bad):
    with pytest.raises(InvalidValue):
        Codec(kind).decode(bad, "it")


def test_a_parameter_whose_validator_converts_twice_is_refused():
    with pytest.raises(InvalidValue, match="would arrive as 500 instead of 5"):
        trip(Annotated[int, pydantic.AfterValidator(lambda euros: 100 * euros)], 5)


def test_a_path_travels_as_text():
    typed = codec(dict[str, list[Path]])
    text = typed.encode({"files": [Path("a/b.csv")]}, "it")
    assert (text, typed.decode(text, "it")) == ('{"files":["a/b.csv"]}', {"files": [Path("a/b.csv")]})
    assert (codec(Path).decode("a/b.csv", "it"), codec(Path).schema) == (Path("a/b.csv"), {"type": "string"})
    assert codec(Any).decode(codec(Any).encode(Path("1.10"), "it"), "it") == "1.10"


def test_a_table_is_refused_with_advice_unless_pydantic_can_write_it():
    class Table:
        def __array__(self): ...

    with pytest.raises(InvalidValue, match=r"send it as bytes or a dida\.Blob"):
        codec(Any).encode(Table(), "it")
    written = Annotated[Table, pydantic.PlainValidator(lambda _: Table()), pydantic.PlainSerializer(lambda _: "rows")]
    assert codec(written).encode(Table(), "it") == '"rows"'


@pytest.mark.parametrize(("version", "warns"), [("2.8.2", True), ("2.9.0", False), ("2.12.0b1", False)])
def test_an_old_pydantic_is_named_when_a_type_needs_it(monkeypatch, caplog, version, warns):
    monkeypatch.setattr(pydantic, "VERSION", version)
    monkeypatch.setattr(pydantic_types, "_warn_if_too_old", pydantic_types._warn_if_too_old.__wrapped__)
    codec(pydantic.create_model("Order", id=(int, ...)))
    assert ("needs pydantic 2.9 or newer" in caplog.text) == warns
