"""Fields that a class lacks stay with their own record, and older runs read and write as they did."""

from dataclasses import dataclass
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from typing_extensions import TypedDict

import dida
from dida.functions import spared
from dida.functions.encoding import codec
from dida.functions.value_shapes import read_value, shape_of_value
from tests.functions.support import Line, Order, Sale, accepted_under, updated


class Item(pydantic.BaseModel):
    cents: int


class Basket(pydantic.BaseModel):
    items: Annotated[list[Item], pydantic.AfterValidator(lambda items: sorted(items, key=lambda item: item.cents))]


def test_a_sorting_validator_gives_no_item_the_fields_of_another(dida_client):
    stored = {"items": [{"cents": 2, "tax": 2}, {"cents": 1, "tax": 1}]}
    items = updated(dida_client, stored, Basket, lambda old: old)["items"]
    assert [item["tax"] for item in items] == [1, 2]


def test_an_item_whose_text_a_validator_changes_keeps_its_fields(dida_client):
    class Contact(pydantic.BaseModel, str_to_lower=True):
        mail: str

    stored = [{"mail": "Ada@x", "opt_out": True}, {"mail": "bob@x", "opt_out": False}]
    assert [each["opt_out"] for each in updated(dida_client, stored, list[Contact], lambda old: old)] == [True, False]


def test_an_object_that_moves_takes_its_fields_along(dida_client):
    stored = {"x": {"cents": 1, "admin": True}, "y": {"cents": 2}}
    swapped = updated(dida_client, stored, dict[str, Line], lambda old: {"x": old["y"], "y": old["x"]})
    assert swapped == {"x": stored["y"], "y": stored["x"]}


@pytest.mark.parametrize("kind", [dict[UUID, Item], pydantic.RootModel[dict[UUID, Item]]])
def test_a_key_that_is_spelled_otherwise_is_no_unknown_field(dida_client, kind):
    key, item = str(UUID(int=2**128 - 1)), {"cents": 1, "tax": 1}
    assert updated(dida_client, {key.upper(): item}, kind, lambda old: old) == {key: item}


class Owner(TypedDict):
    name: str


class Logins(pydantic.BaseModel):
    expiries: Annotated[dict[str, int], pydantic.AfterValidator(lambda old: {k: at for k, at in old.items() if at > 1})]
    owner: Owner


@dataclass
class Window:
    expiries: dict[str, int]
    owner: Owner

    def __post_init__(self):
        self.expiries = {key: at for key, at in self.expiries.items() if at > 1}


@pytest.mark.parametrize("kind", [Logins, Window])
@pytest.mark.parametrize("live", [{}, {"new": 2}])
def test_an_entry_that_a_class_prunes_from_a_dictionary_is_no_unknown_field(dida_client, kind, live):
    owner = {"name": "Ada", "admin": True}
    new = updated(dida_client, {"expiries": {"old": 1, **live}, "owner": owner}, kind, lambda old: old)
    assert new == {"expiries": live, "owner": owner}


class Card(pydantic.BaseModel):
    number: str


class Invoice(pydantic.BaseModel):
    address: str


def test_a_record_of_another_class_inherits_no_fields(dida_client):
    new = updated(dida_client, {"number": "4", "verified": True}, Card | Invoice, lambda old: Invoice(address="here"))
    assert new == {"address": "here"}


class Aliased(pydantic.BaseModel):
    cents: int = pydantic.Field(validation_alias=pydantic.AliasChoices("amount", "cents"))


def test_a_field_under_its_old_name_does_not_cost_the_unknown_ones(dida_client):
    new = updated(dida_client, {"amount": 1, "frozen": True}, Aliased, lambda old: Aliased(cents=2))
    assert new == {"cents": 2, "frozen": True}


@dida.task
def charge(ctx: dida.Context) -> None:
    ctx.state.update("key", Line, lambda old: Line(old.cents + 1))


@pytest.mark.parametrize(("format", "expected"), [(8, {"cents": 2}), (9, {"cents": 2, "frozen": True})])
def test_an_older_run_writes_the_text_that_its_earlier_attempts_wrote(dida_client, format, expected):
    """With another text, its retry would fail as not deterministic."""
    dida_client.state.set("key", {"cents": 1, "frozen": True})
    with accepted_under(dida_client, format):
        run = charge.enqueue()
    run.value()
    assert dida_client.state.get("key", Any) == expected


def test_an_older_run_gets_the_base_class_if_the_subclass_does_not_decode():
    shape, token = shape_of_value(Sale(10, 3), "{}"), spared.predates_format_9.set(True)
    try:
        assert read_value(codec(Order), '{"cents":10,"discount":"a tenth"}', shape, "order") == Order(10)
    finally:
        spared.predates_format_9.reset(token)
