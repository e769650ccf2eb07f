"""A FastAPI app that enqueues typed tasks and reports their status."""

import logging
from typing import Annotated

from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse
from operators.shop import Order, place, restock

import dida

app = FastAPI()
log = logging.getLogger(__name__)

STATUSES = {"bad-request": 400, "no-such-run": 404, "id-in-use": 422}  # a repetition would be refused too
STATUSES |= {"unavailable": 503, "timed-out": 503, "unknown-outcome": 503}  # a repetition may succeed


@app.exception_handler(dida.DidaError)
def on_dida_error(request: Request, error: dida.DidaError) -> JSONResponse:
    log.warning("a request failed: %s", error)
    return JSONResponse({"detail": error.code}, STATUSES.get(error.code, 500))


@app.post("/stock/{item}")
def add_stock(item: str, count: int, idempotency_key: Annotated[str | None, Header()] = None) -> int:
    return restock.options(key=idempotency_key).enqueue(item, count).value()


@app.post("/orders", status_code=202)
def place_order(order: Order, idempotency_key: Annotated[str | None, Header()] = None) -> dict[str, str]:
    return {"id": place.options(key=idempotency_key).enqueue(order).id}


@app.get("/orders/{id}")
def order_status(id: str) -> dict[str, object]:
    run = place.find(id)
    status = run.status()
    return {"phase": status.phase, "reason": status.reason, "receipt": run.value() if status.phase == "done" else None}
