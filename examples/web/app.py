"""A FastAPI app that submits typed functions and reports their status."""

import os
from functools import cache
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException
from operators.shop import Order, place, restock

import dida

app = FastAPI()


@cache
def client() -> dida.Client:
    return dida.connect(os.environ.get("DIDA_URL", "localhost:2000"))


Dida = Annotated[dida.Client, Depends(client)]


@app.post("/stock/{item}")
def add_stock(d: Dida, item: str, count: int) -> int:
    return d.call(restock, item, count)


@app.post("/orders", status_code=202)
def submit_order(d: Dida, order: Order, idempotency_key: Annotated[str | None, Header()] = None) -> dict[str, str]:
    return {"id": d.options(key=idempotency_key).submit(place, order).id}


@app.get("/orders/{id}")
def order_status(d: Dida, id: str) -> dict[str, object]:
    run = d.find(id)
    try:
        status = run.status()
    except dida.DidaError as error:
        raise HTTPException(404 if error.code == "no-such-run" else 503, str(error)) from error
    return {"phase": status.phase, "reason": status.reason, "receipt": run.value() if status.phase == "done" else None}
