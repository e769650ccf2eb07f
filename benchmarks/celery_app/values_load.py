"""Tasks that return their argument, in the library that BENCH_LIBRARY names.

As a program, it reads lines of `KIND BYTES COUNT`, and answers each with the elapsed and the CPU seconds of the sender.
"""

import json
import os
import random
import sys
import time
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel

TIMEOUT = 120
STEPS = 5
RECORD_BYTES = 100
"""The approximate length of one record's JSON."""
SAMPLES = {
    "html": """<li class="item" data-id="7"><a href="/items/7" title="Tea">Tea &amp; biscuits, 4 €</a></li>
<script>if (cart) { cart.add("7", {count: 1}); }</script>
<p>Orders that arrive before noon are packed on the same day, and reach most addresses within two days.</p>
""",
    "prose": "Après le déjeuner, nous sommes allés au marché, où l'on vendait des pêches et du café déjà moulu.\n",
}
"""The texts that the kinds of those names repeat. A workflow passes HTML through its steps."""
LIBRARY, URL = os.environ["BENCH_LIBRARY"], os.environ.get("BENCH_BROKER", "")


@dataclass
class Item:
    id: int
    name: str
    price: float
    tags: list[str]
    note: str | None = None


class ItemModel(BaseModel):
    id: int
    name: str
    price: float
    tags: list[str]
    note: str | None = None


if LIBRARY == "dida":
    from dida import Flow, flow, task

    @flow
    async def workflow(flow: Flow, value: str) -> str:
        for _ in range(STEPS):
            value = await flow.call(text, value)
        return value

else:
    from celery import Celery

    app = Celery("load", broker=URL, backend=URL)
    task = app.task


@task
def text(value: str) -> str:
    return value


html = prose = text


@task
def dictionaries(value: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return value


@task
def record(value: Item) -> Item:
    return value


@task
def dataclasses(value: list[Item]) -> list[Item]:
    return value


@task
def models(value: list[ItemModel]) -> list[ItemModel]:
    return value


def value_of(kind, size):
    """Return an argument of about so many bytes. Each is new, since DIDA stores equal large values only once."""
    if sample := SAMPLES.get("html" if kind == "workflow" else kind):
        return (random.randbytes(8).hex() + sample * (size // len(sample) + 1))[:size]

    rows = [
        {"id": number, "name": random.randbytes(15).hex(), "price": number % 400 / 4, "tags": ["new", "sale"]}
        for number in range(size // RECORD_BYTES)
    ]
    if kind == "record":
        return Item(**rows[0])
    if kind == "dataclasses":
        return [Item(**row) for row in rows]
    if kind == "models":
        return [ItemModel(**row) for row in rows]

    rows = [row | {"note": None} for row in rows]
    return json.dumps(rows, separators=(",", ":")) if kind == "text" else rows


def round_trips(kind, size, count):
    """Send tasks one at a time and read their results. Return the elapsed and the CPU seconds of this process."""
    echo = globals()[kind]
    elapsed = cpu = 0.0
    for _ in range(count):
        value = value_of(kind, size)
        began, cpu_before = time.perf_counter(), time.process_time()
        result = echo.enqueue(value).value(timeout=TIMEOUT) if LIBRARY == "dida" else echo.delay(value).get(TIMEOUT)
        elapsed += time.perf_counter() - began
        cpu += time.process_time() - cpu_before
        assert result == value
    return elapsed, cpu


if __name__ == "__main__":
    import values_load  # the workers know the tasks under this name

    for kind, size, count in map(str.split, sys.stdin):
        print(*values_load.round_trips(kind, int(size), int(count)), flush=True)
