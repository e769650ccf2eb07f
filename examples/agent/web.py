"""Serves the page, starts chats, and relays their streams as server-sent events."""

import json
from pathlib import Path
from typing import Annotated

from fastapi import Body, FastAPI, Header, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from support.tasks import chat

import dida
from dida.errors import TimedOut, Unavailable

app = FastAPI()


@app.exception_handler(dida.DidaError)
def on_dida_error(request: Request, error: dida.DidaError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 503 if isinstance(error, Unavailable | TimedOut) else 400)


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/chats")
async def start(
    prompt: Annotated[str, Body(embed=True)], idempotency_key: Annotated[str | None, Header()] = None
) -> str:
    return (await chat.options(key=idempotency_key).aenqueue(prompt)).id


@app.post("/chats/{id}/approvals")
async def decide(id: str, call: Annotated[str, Body()], approved: Annotated[bool, Body()]) -> bool:
    """The key makes the first decision final: a second click gets the same reply."""
    run = await chat.afind(id)
    return await run.ask(f"approve/{call}", approved, key=call, timeout=30)


@app.get("/chats/{id}/events")
async def events(id: str, last_event_id: Annotated[int, Header(ge=0)] = 0) -> StreamingResponse:
    return StreamingResponse(relay(id, last_event_id), media_type="text/event-stream")


async def relay(id: str, after: int):
    yield "retry: 1000\n\n"
    try:
        run = await chat.afind(id)
        async for item in run.stream(after, timeout=30):
            ranges = [[each.start, each.stop] for each in item.superseded]
            data = {"item": item.value, "superseded": ranges, "gap": item.missing}[item.kind]
            yield f"id: {item.offset}\nevent: {item.kind}\ndata: {json.dumps(data)}\n\n"
        status = await run.status()
        ending = f"{status.phase}: {status.reason}" if status.reason else status.phase
    except (Unavailable, TimedOut):
        return  # the browser reconnects, and sends the last offset as Last-Event-ID
    except dida.DidaError as error:
        ending = str(error)
    yield f"event: end\ndata: {json.dumps(ending)}\n\n"
