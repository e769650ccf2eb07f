"""The application that runs during an upgrade. Each Celery task appends a line to the file `$ORDERS_JOURNAL`."""

import json
import os
import time

from celery import Celery

import dida

app = Celery("orders", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", broker_transport_options={"timeout": 60})
TRANSFERS = 2
"""For each order."""


def is_declined(number):
    return number % 3 == 0


def note(action, number):
    with open(os.environ["ORDERS_JOURNAL"], "a") as journal:
        journal.write(f"{action} {number}\n")
    return number


@app.task
def reserve(number):
    return note("reserve", number)


@app.task
def charge(number):
    note("charge", number)
    time.sleep(0.3)  # so that servers stop in the middle of a task
    if is_declined(number):
        raise ValueError("declined")
    return number


@app.task
def ship(number):
    return note("ship", number)


@app.task
def release(number):
    return note("release", number)


@dida.operator(atomic=True)
def count(ctx: dida.Context, number: int) -> int:
    return ctx.state.update(f"count/{number}", int, lambda times: times + 1, default=0)


@dida.operator(atomic=True)
def transfer(ctx: dida.Context, source: str, target: str) -> None:
    ctx.state.update(source, int, lambda balance: balance - 1, default=0)
    ctx.state.update(target, int, lambda balance: balance + 1, default=0)
    ctx.state.update("transfers", int, lambda times: times + 1, default=0)


@dida.flow
async def invoice(flow: dida.Flow, number: int, is_held: bool) -> list[int]:
    first = await flow.call(count, number)
    accounts = ("left", "right") if number % 2 else ("right", "left")  # all flows contend for both
    await flow.gather(*(flow.call(transfer, *accounts) for _ in range(TRANSFERS)))
    await flow.sleep(1)
    if is_held:
        await flow.signal("approved")
    return [first, await flow.call(count, number)]


@dida.operator(retries=20, backoff=0.6, max_backoff=1.5)
def file_receipt(ctx: dida.Context, number: int, text: str) -> str:
    """Fail twice and poll once. Then keep the text as a file, and return it reversed."""
    if ctx.attempt <= 2:
        raise ConnectionError("the archive is busy")
    if ctx.attempt == 3:
        raise dida.Retry(0.5)
    ctx.state.set(f"receipt/{number}", ctx.blobs.put(text.encode(), keep=True))
    return text[::-1]


@dida.operator(retries=3)
def read_receipt(ctx: dida.Context, number: int) -> str:
    with ctx.state.get(f"receipt/{number}", dida.Blob).open() as file:
        return file.read().decode()


def receipt_of(number):
    """Return about 200 kB of text with JSON."""
    return "receipt " + json.dumps([{"order": number, "line": line, "tags": ["new", "sale"]} for line in range(4000)])
