"""The code whose runs are in the data of format 4. They cannot finish until the file `open` exists."""

from pathlib import Path

from celery import Celery

import dida

app = Celery("app4", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_expires=None)


@app.task
def add(numbers):
    return sum(numbers)


@app.task(bind=True, max_retries=None, acks_late=True)
def retried(self, word):
    if not Path("open").exists():
        raise self.retry(["again"], countdown=5)
    return word


@dida.operator(atomic=True)
def count(ctx: dida.Context) -> int:
    return ctx.state.update("count", int, lambda number: number + 1, default=0)


@dida.operator
def await_opening(ctx: dida.Context) -> int:
    if not Path("open").exists():
        raise dida.Retry(after=5)
    return len(ctx.state.get("file", dida.Blob).open().read())


@dida.flow
async def counting(flow: dida.Flow) -> list[int]:
    return [await flow.call(step) for step in (count, count, await_opening, count)]
