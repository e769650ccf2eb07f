"""A FastAPI app that enqueues typed tasks and reports their status."""

from typing import Annotated

from fastapi import FastAPI, Header, HTTPException
from operators.shop import Order, place, restock

import dida

app = FastAPI()


@app.post("/stock/{item}")
def add_stock(item: str, count: int) -> int:
    return restock.enqueue(item, count).value()


@app.post("/orders", status_code=202)
def place_order(order: Order, idempotency_key: Annotated[str | None, Header()] = None) -> dict[str, str]:
    return {"id": place.options(key=idempotency_key).enqueue(order).id}


@app.get("/orders/{id}")
def order_status(id: str) -> dict[str, object]:
    try:
        run = place.find(id)
        status = run.status()
    except dida.DidaError as error:
        raise HTTPException(404 if error.code == "no-such-run" else 503, str(error)) from error
    return {"phase": status.phase, "reason": status.reason, "receipt": run.value() if status.phase == "done" else None}
