import logging
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import dida

from .database import Base, engine
from .routers import orders


@asynccontextmanager
async def lifespan(app: FastAPI):
    Base.metadata.create_all(engine)
    yield


app = FastAPI(lifespan=lifespan)
app.include_router(orders.router)


log = logging.getLogger(__name__)
STATUSES = {"bad-request": 400, "no-such-run": 404, "id-in-use": 422}  # a repetition would be refused too
STATUSES |= {"unavailable": 503, "timed-out": 503, "unknown-outcome": 503}  # a repetition may succeed


@app.exception_handler(dida.DidaError)
def on_dida_error(request: Request, error: dida.DidaError) -> JSONResponse:
    log.warning("a request failed: %s", error)
    return JSONResponse({"detail": error.code}, STATUSES.get(error.code, 500))
