"""What a value's text cannot say travels beside it, also through crashes, batches and the debugger."""

import dataclasses
import enum
import sys
from datetime import UTC, datetime
from typing import Annotated, Any, ClassVar, TypedDict
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest

import dida
from dida.functions import kinds, unset_fields
from dida.functions.call_shapes import CallRule
from dida.functions.encoding import codec
from dida.functions.parameters import Parameters
from dida.functions.value_shapes import read_value, shape_of_value
from dida.protocols.wire.sensitive import without_values
from dida.scheduler.executions.run_view import outcome
from dida.testing import every_crash
from dida.testing.chains import operator_for, target_of
from dida.testing.debugging.execution import execute
from dida.testing.debugging.failed_step import find_failed_step
from dida.testing.debugging.system import DebugSystem
from tests.functions.support import accepted

NINE = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
NINE_IN_PARIS = NINE.replace(tzinfo=ZoneInfo("Europe/Paris"))


@dataclasses.dataclass
class Price:
    cents: int
    CURRENCY: ClassVar[str] = "EUR"

    def total(self):
        return self.cents


@dataclasses.dataclass(slots=True)
class Sale(Price):
    off: int = 0

    def total(self):
        return self.cents - self.off


class Dollars(Price):
    CURRENCY = "USD"


class User(pydantic.BaseModel):
    name: str
    mail: str | None = None


class StoredUser(User):
    model_config = pydantic.ConfigDict(frozen=True)
    password: str
    _salt: str = ""

    def check(self, password):
        return password == self.password


@dida.task
def nine() -> datetime:
    return NINE


@dida.task
def zone_of(moment: datetime) -> str:
    return str(moment.tzinfo)


def received(annotation, value, sent_as=Any):
    text = codec(sent_as, is_result=True).encode(value, "it")
    return read_value(codec(annotation), text, shape_of_value(value, text), "it")


# --- subclasses and zones ---


def test_a_subclass_is_restored_only_if_it_overrides_something_public():
    assert received(Price, Sale(100, 30)) == Sale(100, 30)
    assert received(Price, Dollars(1)).CURRENCY == "USD"
    assert received(User, StoredUser(name="Ada", password="secret")) == User(name="Ada")


def test_an_overridden_property_counts():
    @attrs.frozen
    class Shape:
        side: int

        @property
        def area(self):
            return 0

    @attrs.frozen
    class Square(Shape):
        @property
        def area(self):
            return self.side**2

    assert received(Shape, Square(3)).area == 9


@pytest.mark.parametrize(("module", "kind"), [("this", Price), ("__main__", Sale)])
def test_a_class_is_found_among_those_loaded_and_nothing_is_imported(module, kind):
    assert type(kinds.with_kinds(Price(5), {"@": f"{module}:Sale"}, '{"cents":5,"off":1}')) is kind
    assert "this" not in sys.modules


def test_a_validator_that_sorts_loses_no_item_to_a_subclass():
    ordered = Annotated[list[Price], pydantic.AfterValidator(lambda prices: sorted(prices, key=lambda it: it.cents))]
    assert [each.cents for each in received(ordered, [Sale(9, 1), Price(2)])] == [2, 9]


def test_a_validator_that_converts_a_time_has_the_last_word():
    in_utc = Annotated[datetime, pydantic.AfterValidator(lambda moment: moment.astimezone(UTC))]
    assert received(in_utc, NINE).tzinfo is UTC


def test_times_keep_their_zones_in_sets_and_keys():
    later = NINE_IN_PARIS.replace(hour=10)
    assert {each.hour: each.tzinfo for each in received(set[datetime], {NINE, later})} == {
        9: NINE.tzinfo,
        10: later.tzinfo,
    }
    ((key, value),) = received(dict[datetime, datetime], {NINE: later}).items()
    assert (key.tzinfo, value.tzinfo) == (NINE.tzinfo, later.tzinfo)


def test_a_mapping_gives_its_zones_to_the_fields_of_the_same_names():
    class Row(TypedDict):
        end: datetime

    @dataclasses.dataclass
    class Trip:
        end: datetime
        start: datetime

    sent = {"start": NINE, "end": NINE_IN_PARIS}
    assert received(Row, sent)["end"].tzinfo == received(Trip, sent).end.tzinfo == NINE_IN_PARIS.tzinfo


def test_an_unknown_zone_leaves_the_offset_and_warns():
    fixed = datetime.fromisoformat(NINE.isoformat())
    with pytest.warns(dida.DidaWarning, match="upgrade tzdata"):
        assert kinds.with_kinds(fixed, "../Mars/Olympus", "") is fixed


def test_a_zone_that_arrives_is_not_logged_as_lost(dida_client, caplog):
    assert zone_of.enqueue(nine.enqueue().value()).value() == "Europe/Berlin"
    assert "UTC offset" not in caplog.text


@pytest.mark.parametrize("how", ["args", "kwargs", "one value", "chain input"])
def test_a_call_by_name_keeps_the_zone_of_each_argument(dida_client, how):
    @dida.task
    def zones(start: datetime, end: datetime) -> list[str]:
        return [str(start.tzinfo), str(end.tzinfo)]

    zones.enqueue(NINE, NINE).value()
    named = {"end": NINE_IN_PARIS, "start": NINE}
    send = {
        "args": lambda: dida_client.submit("zones", NINE, NINE_IN_PARIS),
        "kwargs": lambda: dida_client.submit("zones", **named),
        "one value": lambda: dida_client.submit("zones", named),
        "chain input": lambda: dida_client.run(named, [zones]),
    }
    assert send[how]().value() == ["Europe/Berlin", "Europe/Paris"]


# --- refusals ---


@dataclasses.dataclass
class Counts:
    by_key: dict


class Code(enum.Enum):
    NUMBER = 1
    TEXT = "1"


@pytest.mark.parametrize("value", [{1: "int", "1": "str"}, {Code.NUMBER: "int", Code.TEXT: "str"}])
@pytest.mark.parametrize("annotation", [Any, dict, Counts])
def test_a_result_with_colliding_keys_is_refused(annotation, value):
    with pytest.raises(dida.InvalidValue, match="use keys of one type"):
        codec(annotation, is_result=True).encode(Counts(value) if annotation is Counts else value, "result")


@dida.task
def size(data):
    return len(data)


def test_bytes_need_an_annotation(dida_client):
    with pytest.raises(dida.InvalidValue, match="add the annotation bytes"):
        size.enqueue(b"abcd")


# --- paths ---


def test_a_map_gets_shapes_without_further_requests(dida_client, monkeypatch):
    @dida.task
    def at(hour: int) -> datetime:
        return NINE.replace(hour=hour)

    fetched = []
    monkeypatch.setattr(
        "dida.client.sending.map_window.MapWindow._fetch", lambda self, item: fetched.append(item) or ()
    )
    assert [each.tzinfo for each in at.map(range(3))] == [NINE.tzinfo] * 3
    assert fetched == []


@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_step_that_is_recovered_from_the_journal_keeps_its_shape(is_atomic):
    @dida.task(atomic=is_atomic)
    def book(ctx: dida.Context) -> datetime:
        ctx.state.set("booked", True)
        return NINE

    @dida.task
    def remind(ctx: dida.Context, moment: datetime) -> str:
        ctx.state.set("zone", str(moment.tzinfo))
        return str(moment.tzinfo)

    outputs = [each.output for each in every_crash([book, remind], "")]
    assert len(outputs) > 3
    assert set(outputs) == {"Europe/Berlin"}


def test_an_atomic_stop_that_is_recovered_keeps_its_shape():
    @dida.task(atomic=True)
    def book(ctx: dida.Context) -> datetime:
        ctx.state.set("booked", True)
        raise dida.Stop(NINE)

    shapes = {each.steps[-1].shape for each in every_crash([book, zone_of], "")}
    assert shapes == {shape_of_value(NINE, f'"{NINE.isoformat()}"')}


def test_once_keeps_the_zone_of_a_result_without_an_annotation(dida_client):
    @dida.task
    def plan(ctx: dida.Context) -> str:
        return str(ctx.once("when", lambda: NINE).tzinfo)

    assert plan.enqueue().value() == "Europe/Berlin"


def test_once_warns_if_its_result_has_too_many_unset_fields(dida_client, monkeypatch):
    def fetch() -> User:
        return User(name="Ada")

    @dida.task
    def greet(ctx: dida.Context) -> str:
        return ctx.once("user", fetch).name

    monkeypatch.setattr(unset_fields, "MAX_UNSET_BYTES", 0)
    assert "smaller batches" in greet.enqueue().outcome().reason


@pytest.mark.parametrize("is_durable", [True, False])
def test_the_debugger_gives_a_later_step_what_its_worker_did(dida_client, is_durable):
    @dida.task(retries=0)
    def broken(moment: datetime) -> None:
        raise ValueError(str(moment.tzinfo))

    run = dida_client.options(durable=is_durable).run("", [nine, broken])
    assert "Europe/Berlin" in run.outcome().reason
    step = find_failed_step(dida_client, run.id)
    ending = execute(
        step, operator_for(target_of(broken, "operators"), "operators"), DebugSystem(dida_client, print), print
    )
    assert ending.error.args == ("Europe/Berlin",)


@pytest.mark.parametrize(("is_spared", "expected"), [(False, "30"), (True, 30)])
def test_an_adapters_task_gets_a_string_as_a_string(is_spared, expected):
    rule = CallRule(shape_of_value("30", "30"), as_written=True, is_spared=is_spared)
    assert Parameters(lambda days: None, "purge").read("30", "", rule).args == [expected]


def test_hiding_the_values_of_a_run_hides_their_shapes(dida_client):
    @dida.task
    def same(moment: datetime) -> datetime:
        return moment

    run = same.enqueue(NINE)
    run.value()
    status = outcome(dida_client.system.durable.executions.shown(run.id), detail=True)
    shapes = {"input_form", "output_shape"}
    assert shapes <= status.keys()
    assert not shapes & without_values(status).keys()


def test_a_result_that_a_redo_reuses_keeps_its_shape(dida_client):
    @dida.flow
    async def reuses(flow: dida.Flow) -> str:
        await flow.call(zone_of, NINE)
        moment = await flow.call(nine)
        await flow.sleep(60)
        return str(moment.tzinfo)

    assert reuses.enqueue().retry(redo="zone_of", waits="keep").value() == "Europe/Berlin"


# --- runs from before format 8 ---


@dida.task
def version() -> str:
    return "1.10"


@dida.task
def colliding():
    return {1: "int", "1": "str"}


@dida.flow
async def observe(flow: dida.Flow, moment: datetime, price: Price) -> list:
    seen = [str(moment.tzinfo), price.total(), await flow.call(size, b"abcd"), await flow.call(colliding)]
    seen += [str((await flow.call(nine)).tzinfo), await flow.call("version"), await flow.signal("early")]
    seen += [await flow.signal("late"), await flow.call(zone_of, NINE), await flow.call(size, b"abcd")]
    return seen


@pytest.mark.filterwarnings("ignore::dida.DidaWarning")
def test_a_workflow_from_before_format_8_replays_and_finishes_with_the_values_of_its_release(dida_client):
    version.enqueue().value()  # the test client then knows its name
    with accepted(dida_client, is_old=True):
        run = observe.enqueue(NINE, Sale(100, 30))
        run.signal("early", "1.10")
    dida_client.system.durable.crashes = lambda number: True
    run.signal("late", "1.10")
    assert run.value() == ["UTC+01:00", 100, 8, {"1": "str"}, "UTC+01:00", 1.1, 1.1, 1.1, "UTC+01:00", 8]


def test_the_result_of_a_task_from_before_format_8_has_the_value_of_its_release(dida_client):
    with accepted(dida_client, is_old=True):
        run = nine.enqueue()
    assert str(run.value().tzinfo) == "UTC+01:00"
