"""Values and records arrive whole or are refused. Runs from before ledger format 9 finish as they began."""

from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, TypedDict
from zoneinfo import ZoneInfo

import pydantic
import pytest

import dida
from dida.client.lowlevel import offer_operators
from dida.functions import kinds, spared
from dida.functions.encoding import codec
from dida.functions.value_shapes import read_value, shape_of_value
from tests.functions.support import Line, Order, Sale, accepted_under, updated

pytestmark = pytest.mark.filterwarnings("ignore::dida.DidaWarning")
CLIENTS = []


@pytest.fixture
def d(dida_client):
    CLIENTS[:] = [dida_client]
    return dida_client


@dida.task(retries=0)
def clean_up(everything=False):
    return "everything" if everything else "old rows"


@dida.task(retries=0)
def reads_untyped(ctx: dida.Context):
    return ctx.state.get("missing", default=1)


@dida.task(retries=0)
def meetings() -> list[datetime]:
    return [datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))]


@dida.flow
async def submits(flow: dida.Flow) -> None:
    CLIENTS[0].submit(clean_up)


@pytest.mark.parametrize("format", [8, 9])
@pytest.mark.parametrize(
    ("task", "keywords", "advice"),
    [
        ("clean_up", {"dry_run": True}, "dry_run"),
        ("reads_untyped", {}, "needs a type"),
        ("meetings", {}, "times in UTC"),
        ("submits", {}, "write await flow.call"),
    ],
)
def test_a_refusal_applies_to_new_runs_only(d, monkeypatch, format, task, keywords, advice):
    monkeypatch.setattr(kinds, "MAX_KINDS_BYTES", 1)
    offer_operators(d, [clean_up, reads_untyped, meetings, submits])
    with accepted_under(d, format):
        run = d.options(durable=True).submit(task, **keywords)
    outcome = run.outcome()
    assert outcome.state == "done" if format == 8 else advice in outcome.reason


def test_a_new_run_of_an_old_deployment_is_not_refused(d):
    spared.runs_old_deployment.set()
    try:
        assert reads_untyped.enqueue().value() == 1
    finally:
        spared.runs_old_deployment.clear()


def test_a_task_without_parameters_still_ignores_its_input(d):
    assert len(d.run("anything", [meetings]).value()) == 1


def test_too_many_zones_are_refused_before_they_are_sent(d, monkeypatch):
    @dida.task
    def count(times: list[datetime]) -> int:
        return len(times)

    monkeypatch.setattr(kinds, "MAX_KINDS_BYTES", 1)
    with pytest.raises(dida.InvalidValue, match="times in UTC"):
        count.enqueue(meetings())


def test_a_read_needs_a_type(d):
    d.state.set("version", "1.10")
    with pytest.raises(TypeError, match="needs a type"):
        d.state.get("version")
    assert (d.state.get("version", str), d.state.get("version", Any)) == ("1.10", 1.1)


@dida.task
def claim(ctx: dida.Context, me: str) -> None:
    ctx.state.update("lock", str | None, lambda holder: holder or me, default=None)


@pytest.mark.parametrize(("format", "me", "text"), [(9, "ada", "ada"), (9, "null", '"null"'), (8, "ada", '"ada"')])
def test_an_update_stores_a_string_as_set_does(d, format, me, text):
    with accepted_under(d, format):
        run = claim.enqueue(me)
    run.value()
    assert (d.state.get("lock", str), d.state.get("lock", str | None)) == (text, me)


# --- subclasses ---------------------------------------------------------------------------------


def test_a_subclass_arrives_although_it_has_gained_a_field():
    shape = shape_of_value(Sale(10, 3), "{}")
    assert read_value(codec(Order), '{"cents":10,"discount":3}', shape, "order") == Sale(10, 3)
    assert read_value(codec(Order), '{"cents":10}', shape, "order") == Order(10)
    with pytest.raises(dida.InvalidValue, match="discount"):
        read_value(codec(Order), '{"cents":10,"discount":"a tenth"}', shape, "order")


# --- unknown fields -----------------------------------------------------------------------------


@dataclass
class Account:
    cents: int
    last: Line | None = None
    by_shop: dict[int, Line] = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)


def test_an_update_keeps_the_fields_that_its_class_lacks(d):
    def line(cents):
        return {"cents": cents, "tax": cents / 10}

    def change(old):
        lines = [Line(5), old.lines[1], replace(old.lines[0], cents=6)]
        return Account(old.cents + 1, Line(7), {2: Line(8), 3: Line(9)}, lines)

    stored = {"cents": 1, "frozen": True, "last": line(1), "by_shop": {1: line(2), 2: line(3)}}
    assert updated(d, stored | {"lines": [line(4), line(5)]}, Account, change) == {
        "cents": 2,
        "frozen": True,
        "last": {"cents": 7, "tax": 0.1},
        "by_shop": {"2": {"cents": 8, "tax": 0.3}, "3": {"cents": 9}},
        "lines": [{"cents": 5}, line(5), {"cents": 6}],
    }


def test_an_update_in_place_keeps_them_too(d):
    def reverse(lines):
        lines.reverse()
        return lines

    stored = [{"cents": 1, "tax": "a"}, {"cents": 2, "tax": "b"}]
    assert updated(d, stored, list[Line], reverse) == stored[::-1]


class Open(pydantic.BaseModel, extra="allow"):
    cents: int


class Renamed(pydantic.BaseModel):
    cents: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def from_old_name(cls, data):
        return {"cents": data["amount"]} if "amount" in data else data


class Typed(TypedDict):
    cents: int


@pytest.mark.parametrize(
    ("kind", "stored", "new", "expected"),
    [
        (dict[str, int], {"cents": 1, "gone": 1}, {"cents": 2}, {"cents": 2}),
        (Open, {"cents": 1, "gone": 1}, Open(cents=2), {"cents": 2}),
        (Renamed, {"amount": 1}, Renamed(cents=2), {"cents": 2}),
        (Typed, {"cents": 1, "kept": 1}, {"cents": 2}, {"cents": 2, "kept": 1}),
        (Line | None, {"cents": 1, "gone": 1}, None, None),
    ],
)
def test_what_the_function_has_seen_and_removed_stays_removed(d, kind, stored, new, expected):
    assert updated(d, stored, kind, lambda old: new) == expected


def test_set_replaces_all(d):
    d.state.set("key", {"cents": 1, "frozen": True})
    d.state.set("key", Line(2))
    assert d.state.get("key", Any) == {"cents": 2}
