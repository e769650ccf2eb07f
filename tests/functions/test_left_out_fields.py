"""What a model keeps when its unset fields are left out, because it would refuse them."""

from typing import Annotated, Literal

import pydantic

import dida
from tests.functions.support import new as new


class Rename(pydantic.BaseModel):
    kind: Literal["rename"] = "rename"
    name: str | None = None

    @pydantic.field_validator("name")
    @classmethod
    def strip(cls, name):
        return name.strip()


class Delete(pydantic.BaseModel):
    kind: Literal["delete"] = "delete"


def test_a_member_of_a_union_keeps_its_unset_tag(new):
    @dida.task
    def kind_of(change: Annotated[Delete | Rename, pydantic.Field(discriminator="kind")]) -> str:
        return type(change).__name__

    assert kind_of.enqueue(Rename()).value() == "Rename"


class Item(pydantic.BaseModel):
    id: int
    tags: list[str] = pydantic.Field(default_factory=list)


def test_a_set_list_stays_set_when_a_validator_moves_its_model(new):
    by_id = pydantic.AfterValidator(lambda items: sorted(items, key=lambda item: item.id))

    @dida.task
    def tags_of(items: Annotated[list[Item], by_id]) -> list[str]:
        return items[0].model_dump(exclude_unset=True)["tags"]

    assert new.run([Item(id=2), Item(id=1, tags=["a"])], [tags_of]).value() == ["a"]


def test_a_model_that_is_spread_over_parameters_keeps_the_unset_fields_of_its_members(new):
    class Pair(pydantic.BaseModel):
        second: Item
        first: Item

    @dida.task
    def both(first: Item, second: Item) -> list[list[str]]:
        return [sorted(each.model_fields_set) for each in (first, second)]

    pair = Pair(first=Item(id=1), second=Item(id=2, tags=[]))
    assert new.run(pair, [both]).value() == [["id"], ["id", "tags"]]
