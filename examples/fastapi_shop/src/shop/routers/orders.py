from contextlib import suppress
from typing import Annotated
from uuid import uuid4

from fastapi import APIRouter, Header, HTTPException
from pydantic import BaseModel, PositiveInt
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError

from ..dependencies import SessionDep
from ..models import Invoice, Order
from ..tasks import write_invoice

router = APIRouter(prefix="/orders")


class NewOrder(BaseModel):
    item: str
    count: PositiveInt = 1


@router.post("", status_code=202)
def create_order(new: NewOrder, session: SessionDep, idempotency_key: Annotated[str, Header()] = "") -> dict[str, int]:
    key = idempotency_key or uuid4().hex
    with suppress(IntegrityError), session.begin():  # the key is unique, so a repeated request adds nothing
        session.add(Order(key=key, item=new.item, count=new.count))
    with session.begin():
        order = session.scalars(select(Order).filter_by(key=key)).one()
    if (order.item, order.count) != (new.item, new.count):
        raise HTTPException(422, "that key belongs to another order")
    write_invoice.enqueue(order.id)
    return {"id": order.id}


@router.get("/{order_id}/invoice")
def read_invoice(order_id: int, session: SessionDep) -> str:
    if (invoice := session.get(Invoice, order_id)) is None:
        raise HTTPException(404, "there is no such invoice yet")
    return invoice.text
