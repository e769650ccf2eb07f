"""The code whose runs are in the data of format 6."""

from celery import Celery
from celery.schedules import crontab

import dida

app = Celery("app6", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_expires=None, worker_concurrency=1)
app.conf.beat_schedule = {"leap": {"task": "app6.log_in", "args": [""], "schedule": crontab(0, 0, "*", 29, 2)}}


@app.task
def log_in(word):
    return word.upper()


@dida.operator(rate="100/s")
def serve(ctx: dida.Context, tenant: str) -> None:
    if tenant != "schedule":
        ctx.state.update("served", str, lambda served: served + tenant, default="")


@dida.operator(expected=LookupError)
def book(seat: str) -> None:
    raise LookupError("sold out") if seat else ValueError("no seat")


@dida.flow
async def waiting(flow: dida.Flow) -> str:
    return await flow.call(log_in, await flow.signal("go", str))
