"""What it costs one process to write and read a large value. No system runs."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from timeit import timeit
from typing import Any

import msgspec

from benchmarks.common.bench import Bench
from benchmarks.common.report import Row
from benchmarks.flows.ledger import at_most, in_turns_row
from dida.functions.encoding import codec
from dida.protocols.wire import grammar
from dida.protocols.wire.runs import Run

HTML = '<li class="item" data-id="7"><a href="/items/7" title="Tea">Tea &amp; biscuits</a></li>\n'
RECORDS = 1000


@dataclass
class Item:
    id: int
    name: str
    price: float
    tags: list[str]
    note: str | None = None


def _cpu_ms(bench: Bench, work: Callable[[], object]) -> float:
    count = bench.scaled(200)
    return 1000 * timeit(work, "import gc; gc.enable()", time.process_time, count) / count


def _through_a_line(text: str) -> None:
    grammar.decode(grammar.encode(Run(text, ("echo",)), "1"), {"run": Run})


def _through_json(text: str) -> None:
    msgspec.json.decode(msgspec.json.encode(text))


def codec_rows(bench: Bench) -> Iterator[Row]:
    """Compare a line with its JSON alone, and dataclasses with equal dictionaries."""
    html = HTML * (200_000 // len(HTML))
    line, json = (partial(_cpu_ms, bench, partial(way, html)) for way in (_through_a_line, _through_json))
    yield in_turns_row(bench, "values", "a line with 200 kB of HTML", "ms", line, [("its JSON", json, at_most(3))])

    items = [Item(number, f"{number:030}", number % 400 / 4, ["new", "sale"]) for number in range(RECORDS)]
    typed = partial(codec(list[Item]).encode, items, "the value")
    plain = partial(codec(list[dict[str, Any]]).encode, list(map(vars, items)), "the value")
    beside = [("dictionaries", partial(_cpu_ms, bench, plain), at_most(1.7))]
    yield in_turns_row(
        bench, "values", f"sending {RECORDS:,} dataclasses", "ms", partial(_cpu_ms, bench, typed), beside
    )
