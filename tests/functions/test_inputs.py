"""A function gets the arguments that its caller meant, even if it has changed since, and the same in every attempt."""

import json
import sys
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest

import dida
from dida.errors import InvalidValue, UserError
from dida.functions import defaults
from dida.functions.signature import Signature, encode_untyped
from dida.functions.warnings import DidaWarning
from dida.testing import every_crash, local_client

REFUSED = object()


@dataclass
class Item:
    name: str
    count: int = 1


def signature(parameters):
    exec(f"def f({parameters}): ...", namespace := dict(globals()))
    return Signature(namespace["f"], "f")


def check(parameters, input, expected):
    if expected is REFUSED:
        with pytest.raises(InvalidValue):
            signature(parameters).bind(*input)
    else:
        assert list(map(signature(parameters).bind(*input).values.get, expected)) == list(expected.values())


@pytest.mark.parametrize(
    ("before", "args", "after", "expected"),
    [
        ("path: str", ["a.png"], "path: str, size: int = 64", {"path": "a.png", "size": 64}),
        ("path: str", ['{"size": 1}'], "path: str = '', size: int = 64", {"path": '{"size": 1}', "size": 64}),
        ("path: str", ["a"], "size: int = 64, path: str = ''", {"path": "a", "size": 64}),
        ("path: str", ["a"], "url: str", {"url": "a"}),
        ("path: str", ["null"], "path: str | None", {"path": "null"}),
        ("path: str | None", ["a"], "path: str", {"path": "a"}),
        ("path: str | None", [None], "path: str", REFUSED),
        ("path: str", ["a"], "path: str, size: int", REFUSED),
        ("path: str", ["a"], "", REFUSED),
        ("n: int", [5], "n: str", REFUSED),
        ("items", [[1, 2]], "items, scale=1", {"items": [1, 2], "scale": 1}),
        ("item: Item", [Item("a")], "item: Item, name: str = ''", {"item": Item("a"), "name": ""}),
        ("path: str, size: int = 1", ["a"], "path: str", {"path": "a"}),
        ("path: str, size: int", ["a", 2], "path: str", REFUSED),
        ("", [], "name: str = 'World'", {"name": "World"}),
        ("", [], "name: str", REFUSED),
    ],
)
def test_a_function_that_has_changed_gets_the_right_arguments_or_none(before, args, after, expected):
    check(after, signature(before).encode(args, {}), expected)


@pytest.mark.parametrize(
    ("args", "kwargs", "parameters", "expected"),
    [
        ([], {"path": "a"}, "path: str", {"path": "a"}),
        ([], {"pth": "a"}, "path: str", REFUSED),
        (["a", "b"], {}, "path: str", REFUSED),
        (["5"], {}, "x", {"x": "5"}),
        ([UUID(int=0)], {}, "x: str", {"x": str(UUID(int=0))}),
        ([None], {}, "x: str", REFUSED),
        ([], {}, "name: str = 'World'", {"name": "World"}),
        (["a"], {}, "path: str, size: int = 64", {"path": "a"}),
        ([[1, 2]], {}, "items, scale=1", {"items": [1, 2]}),
        ([], {"x": 1}, "", REFUSED),
        # These have always worked.
        (["5"], {}, "n: int", {"n": 5}),
        ([5], {}, "key: str", {"key": "5"}),
        (["ignored"], {}, "", {}),
        ([[1, 2]], {}, "a, b", {"a": 1, "b": 2}),
        ([{"a": 1}], {}, "a, b=2", {"a": 1, "b": 2}),
        ([], {"name": "tea"}, "item: Item", {"item": Item("tea")}),
        ([1, 2], {}, "items: list[int]", {"items": [1, 2]}),
    ],
)
def test_a_call_by_name_binds_as_python_does(args, kwargs, parameters, expected):
    check(parameters, encode_untyped(args, kwargs), expected)


def test_several_arguments_for_one_untyped_parameter_are_refused():
    with pytest.raises(InvalidValue, match="unknown field `a`"):
        check("event", encode_untyped([], {"a": 1}), {"event": {"a": 1}})


@pytest.mark.parametrize(
    ("text", "parameters", "expected"),
    [
        ("a.png", "path: str, size: int = 64", {"path": "a.png"}),
        ('{"name": "tea"}', "item: Item, gift: bool = False", {"item": Item("tea")}),
        ("[1, 2, 3]", "items: list[int], scale: int = 1", {"items": [1, 2, 3]}),
        ("[1, 2]", "a, b=0", {"a": 1, "b": 2}),
        ('{"pth": "a"}', "path: str, size: int = 64", REFUSED),
        ('{"path": "a"', "path: str, size: int = 64", REFUSED),
        ('{"item": {}, "gfit": 1}', "item: dict, gift: bool = False", REFUSED),
    ],
)
def test_an_input_without_a_form_may_be_the_first_argument(text, parameters, expected):
    check(parameters, [text], expected)


def test_a_queued_run_survives_a_new_optional_parameter(dida_client):
    @dida.operator(name="total")
    def old(items: list[int]) -> Any:
        return None

    @dida.operator(name="total")
    def new(items, scale=1) -> Any:
        return items

    dida_client.pause_queue("default")
    run = dida_client.options(durable=True).submit(old, [1, 2])
    dida_client.system.catalog.given["total"] = new
    dida_client.system.durable.crash()
    dida_client.resume_queue("default")
    assert run.value() == [1, 2]


@dataclass
class Payment:
    what: str
    id: str = field(default_factory=lambda: uuid4().hex)


@attrs.define
class Refund:
    what: str
    id: str = attrs.Factory(lambda: uuid4().hex)


class Invoice(pydantic.BaseModel, extra="forbid"):
    what: str
    id: UUID = pydantic.Field(default_factory=uuid4, validation_alias="ID")


@pytest.mark.parametrize("kind", [Payment, Refund, Invoice])
@pytest.mark.parametrize("durable", [False, True])
def test_a_generated_default_is_the_same_in_every_attempt_and_retry(dida_client, kind, durable):
    seen = []

    @dida.operator(retries=2)
    def pay(payments: dict[str, list[kind]], token: UUID = pydantic.Field(default_factory=uuid4)) -> None:  # noqa: B008
        seen.append((token, *(each.id for each in payments["due"])))
        raise ConnectionError

    run = dida_client.options(durable=durable).run({"payments": {"due": [{"what": "x"}, {"what": "y"}]}}, [pay])
    run.retry()
    assert (len(seen), len(set(seen)), len(set(seen[0]))) == (6, 1, 3)
    run.retry(fresh=True)
    assert len(set(seen)) == 2


def test_a_generated_default_survives_a_crash_of_the_worker():
    @dida.operator
    def pay(ctx, payment: Payment) -> str:
        ctx.state.set("paid", payment.id)
        return payment.id

    for run in every_crash(pay, {"what": "x"}):
        assert run.storage.values == {"paid": run.output}


def test_a_flow_replays_with_the_defaults_of_its_input_results_and_signals():
    @dida.operator
    def partial() -> Payment:
        return {"what": "x"}

    @dida.operator
    def echo(text: str) -> str:
        return text

    @dida.flow
    async def sale(flow, payment: Payment) -> bool:
        payments = [payment, await flow.call(partial), await flow.signal("more", Payment)]
        return await flow.map(echo, ids := [each.id for each in payments]) == ids

    assert {run.output for run in every_crash(sale, {"what": "x"}, signals={"more": {"what": "y"}})} == {"true"}


UNSUPPORTED = """
import attrs, dida

@attrs.define
class Odd:
    x: int = attrs.field()

    @x.default
    def _x(self):
        return 1

@dida.operator
def odd(value: Odd) -> None: ...

@dida.operator
def fine(n: int) -> int: ...
"""
MODERN = """
type Tree = list[Tree] | int

@dida.operator
def tree(value: Tree) -> None: ...
"""


def test_an_unsupported_annotation_affects_only_its_own_operator(tmp_path):
    (tmp_path / "app.py").write_text(UNSUPPORTED + MODERN * (sys.version_info >= (3, 12)))
    found = {each.operator: each for each in local_client(str(tmp_path)).operators()}
    assert found.pop("fine").signature == "(n: int) -> int"
    assert found and all("unsupported annotation of parameter value" in each.problem for each in found.values())


LATER = """
import dida

@dida.flow
async def early(flow: dida.Flow, item: Later) -> int:
    return await flow.call(first, [item.n])

@dida.operator
def first{variables}(items: list[{item}]) -> {item}:
    return items[0]

import dataclasses

@dataclasses.dataclass
class Later:
    n: int
"""


@pytest.mark.parametrize("postponed", [True, False] if sys.version_info >= (3, 14) else [True])
def test_annotations_are_resolved_on_first_use(tmp_path, postponed):
    generic = {"variables": "[T]", "item": "T"} if sys.version_info >= (3, 12) else {"variables": "", "item": "int"}
    (tmp_path / "app.py").write_text("from __future__ import annotations\n" * postponed + LATER.format(**generic))
    assert local_client(str(tmp_path)).call("early", {"n": 3}) == 3


def test_an_alias_on_a_parameter_is_refused():
    with pytest.raises(UserError, match="has an alias"):
        signature("n: int = pydantic.Field(1, alias='N')")


class Settings(pydantic.BaseModel):
    key: pydantic.SecretStr = pydantic.Field(default_factory=lambda: pydantic.SecretStr("hunter2"))
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: 100 * euros)] = pydantic.Field(
        default_factory=lambda: 5
    )
    rates: dict = pydantic.Field(default_factory=lambda: {1: Decimal("0.2")})
    seen: dict[str, int] = pydantic.Field(default_factory=lambda: Counter(a=1))
    since: datetime = pydantic.Field(default_factory=lambda: datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Paris")))
    invalid: int = pydantic.Field(default_factory=lambda: "none")
    id: UUID = pydantic.Field(default_factory=uuid4)
    at: datetime = pydantic.Field(default_factory=lambda: datetime.fromtimestamp(uuid4().int % 10**9, UTC))


def test_only_defaults_that_json_keeps_are_recorded():
    f = signature("settings: Settings, tally: dict = pydantic.Field(default_factory=lambda: Counter(a=1))")
    first = f.bind('{"settings": {}}')
    for values in (first.values, f.bind('{"settings": {}}', "", first.defaults).values):
        settings, made = values["settings"], first.values["settings"]
        assert (settings.id, settings.at) == (made.id, made.at)
        assert repr(settings) == repr(Settings().model_copy(update={"id": settings.id, "at": settings.at}))
        assert (settings.key.get_secret_value(), settings.model_fields_set) == ("hunter2", set())
        assert type(values["tally"]) is Counter


@dataclass
class Visit:
    at: datetime = field(default_factory=lambda: datetime.fromtimestamp(uuid4().int % 10**9, ZoneInfo("Europe/Paris")))


@pytest.mark.parametrize(
    ("parameters", "text", "warning"),
    [
        ("visit: Visit", "{}", "Visit.at differs"),
        ("payments: list[Payment]", json.dumps([{"what": ""}] * 200), "too many"),
    ],
)
def test_a_default_that_cannot_be_recorded_gets_a_warning(parameters, text, warning, monkeypatch):
    monkeypatch.setattr(defaults, "MAX_RECORDED_DEFAULTS_BYTES", 2048)
    with pytest.warns(DidaWarning, match=warning):
        assert not signature(parameters).bind(text).defaults


def test_a_flow_from_the_last_release_calls_by_name_as_it_did():
    check("a, b=10", encode_untyped([[1, 2]], {}, legacy=True), {"a": 1, "b": 2})
    check("text: str", encode_untyped([], {"a": 1}, legacy=True), {"text": '{"a":1}'})


def test_an_operator_can_be_pickled_by_value():
    cloudpickle = pytest.importorskip("cloudpickle")

    @dida.operator
    def square(n: int) -> int:
        return n * n

    assert square.__dida__.checked()
    assert cloudpickle.loads(cloudpickle.dumps(square))(3) == 9


def test_a_flow_from_the_last_release_gets_the_error_text_that_its_history_may_have():
    def twos(a: str, b: int = 2): ...

    with pytest.raises(InvalidValue, match=r"invalid arguments of twos: Expected `int`, got `str` - at `\$.b`$"):
        Signature(twos, "twos", legacy=True).encode(["a", "b"], {})
