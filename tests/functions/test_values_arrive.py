"""Seeded random values of many types travel along every path, and change only in the ways that the manual lists.

A receiver that has a value's type gets an equal value, or the sender is refused. A receiver without the type gets the
value's JSON data. A warning does not make a change right. `VALUE_SEEDS` raises the number of seeds.
"""

import dataclasses
import datetime as dt
import decimal
import enum
import os
import pathlib
import random
import typing
import uuid
from typing import Any, Literal
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

import dida
from dida.client.admin.declared import Declared
from dida.machine.project.config import Project
from dida.testing import local_client

pytestmark = pytest.mark.filterwarnings("ignore::dida.DidaWarning")

SEEDS = int(os.environ.get("VALUE_SEEDS", "1"))
TEXT_PATHS = {"record", "record update", "stream item", "published", "reply"}
INPUT_TEXTS = {"record", "chain input", "set_schedule", "dida.toml with brackets"}
ARGUMENTS = {"argument", "one of several arguments", "workflow argument", "workflow call"}


def is_documented(change, path):
    """Return True for a change that the manual lists for a path."""
    if change in ("zone lost", "unset fields set", "subclass narrowed"):
        return path in TEXT_PATHS
    if change in ("str parsed as JSON", "str parsed as None"):
        return path in INPUT_TEXTS
    if change == "bytes as base64":
        return path not in ARGUMENTS
    if change == "None as the text null":
        return path == "chain to str"
    return change.startswith("JSON data") or change in ("added fields dropped", "subclass narrowed inside a model")


class Mood(enum.Enum):
    GOOD = "good"
    BAD = "12"


@dataclasses.dataclass
class Price:
    cents: int

    def total(self):
        return self.cents


@dataclasses.dataclass
class Sale(Price):
    off: int = 0

    def total(self):
        return self.cents - self.off


@dataclasses.dataclass(frozen=True)
class Meeting:
    at: dt.datetime
    prices: tuple[Price, ...] = ()


@attrs.frozen
class Slot:
    at: dt.datetime


class Packet(msgspec.Struct, frozen=True, rename="camel"):
    sent_at: dt.datetime
    body: bytes


class Patch(pydantic.BaseModel):
    name: str | None = None
    mail: str | None = None
    due: dt.datetime | None = None


class Animal(pydantic.BaseModel):
    legs: int

    def sound(self):
        return ""


class Dog(Animal):
    breed: str

    def sound(self):
        return "woof"


class Tagged(Animal):
    secret: str


class Home(pydantic.BaseModel):
    pet: Animal


class Row(typing.TypedDict):
    at: dt.datetime


class Pair(typing.NamedTuple):
    left: int
    at: dt.datetime


LOOKALIKES = ["1.10", "42", "true", "null", '"x"', "[1]", '{"a": 1}', " 7", "", "ada", "1e3", "007", "NaN"]
BERLIN = ZoneInfo("Europe/Berlin")
ZONES = [BERLIN, ZoneInfo("Europe/London"), ZoneInfo("America/Sao_Paulo")]
ODD_HOURS = [dt.datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=1), dt.datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)]


def text(rng):
    return rng.choice(LOOKALIKES)


def number(rng):
    return rng.randint(-(2**70), 2**70)


def moment(rng, zone):
    return dt.datetime(1990, 1, 1, tzinfo=zone) + dt.timedelta(seconds=rng.randrange(3 * 10**9))


def zoned(rng):
    return rng.choice(ODD_HOURS) if rng.random() < 0.3 else moment(rng, rng.choice(ZONES))


def sale(rng):
    return Sale(number(rng), rng.randint(1, 9))


def patch(rng):
    fields = {"name": rng.choice([None, text(rng)]), "mail": text(rng), "due": zoned(rng)}
    return Patch(**dict(rng.sample(list(fields.items()), rng.randrange(3))))


def dog(rng):
    return Dog(legs=rng.randrange(5), breed=text(rng))


def json_data(rng, depth=2):
    leaves = [None, True, number(rng), rng.random(), text(rng)]
    if not depth:
        return rng.choice(leaves)
    return rng.choice([*leaves, [json_data(rng, depth - 1)], {text(rng): json_data(rng, depth - 1)}])


KINDS = {
    "str": (str, text),
    "str | None": (str | None, lambda rng: rng.choice([None, text(rng), text(rng)])),
    "int | str": (int | str, lambda rng: rng.choice([number(rng), text(rng), text(rng)])),
    "Literal": (Literal["a", "1"], lambda rng: rng.choice("a1")),
    "int": (int, number),
    "float": (float, lambda rng: rng.uniform(-1, 1) * 10.0 ** rng.randint(-30, 30)),
    "bytes": (bytes, lambda rng: rng.randbytes(rng.randint(1, 6))),
    "Decimal": (decimal.Decimal, lambda rng: decimal.Decimal(rng.randrange(1000) * 10).scaleb(-2)),
    "UUID": (uuid.UUID, lambda rng: uuid.UUID(bytes=rng.randbytes(16))),
    "Path": (pathlib.PurePosixPath, lambda rng: pathlib.PurePosixPath(rng.choice(["a/b", "12", "."]))),
    "Enum": (Mood, lambda rng: rng.choice(list(Mood))),
    "date": (dt.date, lambda rng: moment(rng, None).date()),
    "timedelta": (dt.timedelta, lambda rng: dt.timedelta(microseconds=rng.randint(-(10**14), 10**14))),
    "naive or UTC datetime": (dt.datetime, lambda rng: moment(rng, rng.choice([None, dt.UTC]))),
    "zoned datetime": (dt.datetime, zoned),
    "tuple": (tuple[int, str], lambda rng: (number(rng), text(rng))),
    "set": (set[int], lambda rng: {number(rng), number(rng)}),
    "int keys": (dict[int, dt.datetime], lambda rng: {number(rng): zoned(rng), number(rng): zoned(rng)}),
    "JSON data": (Any, json_data),
    "dataclass": (Price, sale),
    "nested dataclasses": (list[Meeting], lambda rng: [Meeting(zoned(rng), (Price(1), sale(rng))) for _ in "ab"]),
    "attrs": (dict[str, Slot], lambda rng: {text(rng): Slot(zoned(rng)) for _ in "ab"}),
    "Struct": (Packet, lambda rng: Packet(zoned(rng), rng.randbytes(3))),
    "TypedDict": (Row, lambda rng: {"at": zoned(rng)}),
    "NamedTuple": (Pair, lambda rng: Pair(number(rng), zoned(rng))),
    "model": (Patch, patch),
    "list of models": (list[Patch], lambda rng: [patch(rng) for _ in "abc"]),
    "model subclass": (Animal, dog),
    "subclass that only adds fields": (Animal, lambda rng: Tagged(legs=2, secret=text(rng))),
    "subclass in a model": (Home, lambda rng: Home(pet=dog(rng))),
}
"""Each kind of value has an annotation, and a function that draws one."""


def members(value):
    if isinstance(value, pydantic.BaseModel):
        return dict(value)
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(value):
        return vars(value)
    return attrs.asdict(value, recurse=False) if attrs.has(type(value)) else None


def changes(sent, got, is_typed, in_model=False):
    """Yield a name for each way in which `got` differs from `sent`."""
    if type(sent) is not type(got):
        if isinstance(sent, str):
            yield "str parsed as None" if got is None and is_typed else "str parsed as JSON"
        elif isinstance(sent, bytes) and isinstance(got, str):
            yield "bytes as base64"
        elif sent is None and got == "null":
            yield "None as the text null"
        elif isinstance(sent, type(got)) and members(got) is not None:
            yield (
                "added fields dropped"
                if isinstance(sent, Tagged)
                else "subclass narrowed" + " inside a model" * in_model
            )
        elif is_typed or isinstance(sent, int | float | list | dict | None):
            yield f"{type(sent).__name__} as {type(got).__name__}"
        else:
            yield f"JSON data: {'record' if members(sent) is not None else type(sent).__name__} as {type(got).__name__}"
    elif members(sent) is not None:
        is_model = isinstance(sent, pydantic.BaseModel)
        if is_model and sent.model_fields_set != got.model_fields_set:
            yield "unset fields set"
        for name, each in members(sent).items():
            yield from changes(each, members(got)[name], is_typed, in_model or is_model)
    elif isinstance(sent, dict | list | tuple) and len(sent) != len(got):
        yield "entry lost"
    elif isinstance(sent, dict):
        if list(sent) != list(got):
            yield "keys changed" if is_typed else "JSON data: keys as str"
        for mine, theirs in zip(sent.values(), got.values(), strict=True):
            yield from changes(mine, theirs, is_typed, in_model)
    elif isinstance(sent, list | tuple):
        for mine, theirs in zip(sent, got, strict=True):
            yield from changes(mine, theirs, is_typed, in_model)
    elif isinstance(sent, dt.datetime):
        if sent.isoformat() != got.isoformat():
            yield "time changed"
        elif isinstance(sent.tzinfo, ZoneInfo) and sent.tzinfo != got.tzinfo:
            yield "zone lost"
    elif isinstance(sent, str) and sent != got:
        yield "quotes added" if got.startswith('"') else "str parsed as JSON"
    elif repr(sent) != repr(got) and not (isinstance(sent, set) and sent == got):
        yield "value changed"


BOX, SEEN, NUMBERS = [], [], iter(range(10**9))


class Refused(Exception):
    """The sender, which is a task or a flow, was told that it cannot send the value."""


def declared(decorator, **annotations):
    def declare(function):
        function.__annotations__ = {name.rstrip("_"): kind for name, kind in annotations.items() if kind is not None}
        function.__name__ = function.__qualname__ = f"{function.__name__}_{next(NUMBERS)}"
        return decorator(function)

    return declare


def paths_for(d, annotation, is_typed):
    """Return a function for each path, which sends a value and returns what has arrived."""
    kind, read_as = (annotation, annotation) if is_typed else (None, Any)

    @declared(dida.task, value=kind)
    def take(value):
        SEEN.append(value)

    @declared(dida.task, value=kind, other=int)
    def take_two(other, value):
        SEEN.append(value)

    @declared(dida.task, value=str)
    def take_text(value):
        SEEN.append(value)

    @declared(dida.task, return_=kind)
    def give(ignored=None):
        return BOX[-1]

    @declared(dida.task, return_=annotation)
    def give_typed(ignored=None):
        return BOX[-1]

    @declared(dida.task(atomic=True), return_=kind)
    def give_atomically():
        return BOX[-1]

    @declared(dida.task, return_=kind)
    def stop():
        raise dida.Stop(BOX[-1])

    @declared(dida.flow, flow=dida.Flow, return_=kind)
    async def stop_flow(flow):
        raise dida.Stop(BOX[-1])

    @declared(lambda it: it, return_=kind)
    def fetch():
        return BOX[-1]

    @declared(dida.task, ctx=dida.Context)
    def record_once(ctx):
        SEEN.append(ctx.once("value", fetch))

    @declared(dida.task, ctx=dida.Context)
    def emit(ctx):
        ctx.emit(BOX[-1])

    @declared(dida.flow, flow=dida.Flow, value=kind)
    async def take_in_flow(flow, value):
        SEEN.append(value)

    @declared(dida.flow, flow=dida.Flow, return_=kind)
    async def give_from_flow(flow):
        return BOX[-1]

    @declared(dida.flow, flow=dida.Flow, how=str)
    async def act(flow, how):
        if how == "call":
            await flow.call(take, BOX[-1])
        elif how == "result":
            SEEN.append(await flow.call(give))
            SEEN.append(await flow.call(give_atomically))
            if set(changes(*SEEN[-2:], True)):
                raise RuntimeError("an atomic task's result differs")
        elif how == "signal":
            SEEN.append(await flow.signal("it", read_as, timeout=5))
        elif how == "request":
            request = await flow.request("it", read_as, timeout=5)
            SEEN.append(request.value)
            request.reply(None)
        elif how == "reply":
            (await flow.request("it", timeout=5)).reply(BOX[-1])
        else:
            flow.publish("it", BOX[-1])

    def seen(run):
        run.value()
        return SEEN[-1]

    def sent_by(run):
        try:
            run.value()
        except dida.RunFailed as failed:
            if "would change" in failed.reason or "would arrive" in failed.reason:
                raise Refused from None
            raise
        return run

    def signal(value):
        (run := act.enqueue("signal")).signal("it", value)
        return seen(run)

    def request(value):
        (run := act.enqueue("request")).ask("it", value)
        return seen(run)

    def reply(value):
        run = act.enqueue("reply")
        try:
            return run.ask("it", type=read_as)
        except dida.Error:
            sent_by(run)
            raise

    def record(value):
        d.state.set("it", value)
        return d.state.get("it", read_as)

    def record_update(value):
        d.state.update(key := f"it/{next(NUMBERS)}", read_as, lambda old: value, None)
        return d.state.get(key, read_as)

    def set_schedule(value):
        d.set_schedule("it", value, [take], cron="0 0 1 1 *")
        return seen(d.run_schedule("it"))

    def from_toml(value):
        d.set_schedule("it", "", [take], cron="0 0 1 1 *")
        table = {"cron": "0 0 1 1 *", "operators": [take.__name__], "input": value}
        Declared(Project(schedules={"it": table})).apply(d)
        return seen(d.run_schedule("it"))

    def chain(first, second):
        sent_by(first.enqueue())
        return seen(d.run("", [first, second]))

    def mapped(value):
        sent_by(give.enqueue())
        return next(iter(give.map([1])))

    paths = {
        "argument": lambda value: seen(take.enqueue(value)),
        "one of several arguments": lambda value: seen(take_two.enqueue(1, value=value)),
        "argument by name": lambda value: seen(d.submit(take.__name__, value)),
        "result": lambda value: sent_by(give.enqueue()).value(),
        "map": mapped,
        "workflow argument": lambda value: seen(take_in_flow.enqueue(value)),
        "workflow call": lambda value: seen(sent_by(act.enqueue("call"))),
        "workflow result": lambda value: sent_by(give.enqueue()) and seen(act.enqueue("result")),
        "flow's result": lambda value: sent_by(give_from_flow.enqueue()).value(),
        "signal": signal,
        "request": request,
        "reply": reply,
        "published": lambda value: sent_by(act.enqueue("publish")).published("it", read_as),
        "stream item": lambda value: next(iter(sent_by(emit.enqueue()).stream(type=read_as))).value,
        "once": lambda value: seen(sent_by(record_once.enqueue())),
        "record": record,
        "record update": record_update,
        "chain": lambda value: chain(give_typed, take),
        "chain to workflow": lambda value: chain(give_typed, take_in_flow),
        "chain from workflow": lambda value: sent_by(give.enqueue()) and chain(give_from_flow, take),
        "durable chain": lambda value: seen(d.options(durable=True).run("", [give_typed, take])),
        "stop": lambda value: sent_by(stop.enqueue()).value(),
        "workflow's stop": lambda value: sent_by(stop_flow.enqueue()).value(),
        "chain input": lambda value: seen(d.run(value, [take])),
        "set_schedule": set_schedule,
    }
    if not is_typed:
        take.enqueue(None).value()  # the test client then knows its name
        paths["result by name"] = lambda value: d.find(sent_by(give_typed.enqueue()).id).value()
    if is_typed and annotation in (str, str | None, Literal["a", "1"]):
        paths["chain to str"] = lambda value: chain(give_typed, take_text)
    if annotation in (str, int):
        paths["dida.toml"] = from_toml
    return paths


@pytest.mark.parametrize("is_typed", [True, False], ids=["typed", "untyped"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_value_changes_only_as_documented(kind, is_typed):
    annotation, draw = KINDS[kind]
    is_typed = is_typed and annotation is not Any
    wrong = []
    with local_client() as d:
        for path, send in paths_for(d, annotation, is_typed).items():
            values = [draw(random.Random(f"{seed} {kind} {path}")) for seed in range(SEEDS)]
            if annotation is str:
                values += LOOKALIKES[:7]
            for value in values:
                wrong += [(path, value, change) for change in undocumented(path, send, value, is_typed)]
    assert wrong == []


def undocumented(path, send, value, is_typed):
    """Send a value, and return what has happened to it that the manual does not list."""
    BOX[:] = [value]
    try:
        received = send(value)
    except (Refused, dida.InvalidValue):
        is_untyped_bytes = not is_typed and isinstance(value, bytes) and path in ARGUMENTS
        return [] if is_untyped_bytes or (path == "once" and not is_typed) else ["refused"]
    if path == "dida.toml" and str(value).startswith(("[", "{", '"')):
        path = "dida.toml with brackets"
    return [change for change in changes(value, received, is_typed) if not is_documented(change, path)]
