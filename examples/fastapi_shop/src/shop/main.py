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


@app.exception_handler(dida.DidaError)
def on_dida_error(request: Request, error: dida.DidaError) -> JSONResponse:
    return JSONResponse({"detail": "background work is unavailable: try again later"}, 503)
