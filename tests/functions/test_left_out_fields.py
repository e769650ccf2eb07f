"""What a model keeps when its unset fields are left out, because it would refuse them."""

from typing import Annotated, Literal

import pydantic

import dida
from tests.functions.test_call_shapes import new as new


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
