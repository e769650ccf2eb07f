"""What `enqueue` of an empty `@dida.task` costs, beside `submit` of a durable operator, on one node and one worker."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from unittest.mock import patch

import dida
from benchmarks.common.bench import Bench
from benchmarks.common.operators.flows import empty, empty_task
from benchmarks.common.report import Row
from benchmarks.flows.ledger import at_most, cpu_of, drain, durable_system, in_turns_row
from dida.client.sending import shared

TEXT = "x" * 100


def task(bench: Bench) -> Iterator[Row]:
    """CPU of the sender and of all nodes, from sending a task until it has ended."""

    def cpu(send: Callable[[str], object]) -> float:
        before, count = cpu_of(system) + time.process_time(), bench.scaled(1000)
        for _ in range(count):
            send(TEXT)
        drain(system)
        return 1000 * (cpu_of(system) + time.process_time() - before) / count

    with (
        durable_system(workers=1, replicas=1) as system,
        patch.dict(os.environ, DIDA_URL=f"localhost:{system.port}"),
        dida.connect() as d,
    ):
        try:
            submit = partial(d.options(durable=True).submit, empty)
            empty_task.enqueue(TEXT).value()  # the first call imports and connects
            submit(TEXT).value()
            operator = ("durable operator", partial(cpu, submit), at_most(1.1))
            what = "CPU per empty task, sender included"
            yield in_turns_row(bench, "task", what, "ms", partial(cpu, empty_task.enqueue), [operator])
        finally:
            shared.close_all()
