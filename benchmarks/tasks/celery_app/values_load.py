"""Tasks that return a changed copy of their argument, in the library that BENCH_LIBRARY names.

As a program, it reads lines of `KIND BYTES COUNT SENDERS`, and answers each with the elapsed and the CPU seconds of
the senders, which are threads.
"""

import json
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pydoc_data.topics import topics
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
    "prose": "\n".join(" ".join(each.split()) for each in "".join(topics.values()).split("\n\n") if '"' not in each),
    "accents": "Après le déjeuner, nous sommes allés au marché, où l'on vendait des pêches et du café déjà moulu.\n",
}
"""The texts that the kinds of those names repeat. The prose is Python's manual. A workflow passes HTML on."""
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
            value = await flow.call(json_text, value)
        return value

else:
    from celery import Celery

    app = Celery("load", broker=URL, backend=URL)
    task = app.task


@task
def json_text(value: str) -> str:
    return changed(value)


html = prose = accents = json_text


@task
def dictionaries(value: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return changed(value)


@task
def record(value: Item) -> Item:
    return changed(value)


@task
def dataclasses(value: list[Item]) -> list[Item]:
    return changed(value)


@task
def models(value: list[ItemModel]) -> list[ItemModel]:
    return changed(value)


def changed(value):
    """Return a value of the same size, so that a task's argument and result cannot share a blob."""
    return replace(value, id=value.id + 1) if isinstance(value, Item) else value[1:] + value[:1]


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
    return json.dumps(rows, separators=(",", ":")) if kind == "json_text" else rows


def round_trip(kind, value):
    task = globals()[kind]
    return task.enqueue(value).value(timeout=TIMEOUT) if LIBRARY == "dida" else task.delay(value).get(TIMEOUT)


def round_trips(kind, size, count, senders):
    """Have each sender send tasks one at a time. Return the elapsed and the CPU seconds of this process."""
    values = [value_of(kind, size) for _ in range(count)]
    began, cpu_before = time.perf_counter(), time.process_time()
    if senders == 1:
        results = [round_trip(kind, value) for value in values]
    else:
        with ThreadPoolExecutor(senders) as threads:
            results = list(threads.map(round_trip, [kind] * count, values))
    cost = time.perf_counter() - began, time.process_time() - cpu_before

    for _ in range(STEPS if kind == "workflow" else 1):
        values = list(map(changed, values))
    assert results == values
    return cost


if __name__ == "__main__":
    import values_load  # the workers know the tasks under this name

    for kind, *numbers in map(str.split, sys.stdin):
        print(*values_load.round_trips(kind, *map(int, numbers)), flush=True)
