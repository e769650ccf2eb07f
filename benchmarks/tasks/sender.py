"""The CPU time of a process's first `delay()`, beside that of one through Redis."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from benchmarks.common.bench import Bench
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_most
from benchmarks.tasks.celery_systems import APPLICATION, Setup, System, on_dida, on_redis
from tools.harness.nodes import environment

PROGRAM = APPLICATION.with_name("first_send.py")
PROCESSES = 3
"""The fresh processes of each side in one turn."""


def _first_send(system: System, with_backend: bool) -> float:
    variables = environment()
    del variables["PYTHONDONTWRITEBYTECODE"]
    command = [sys.executable, str(PROGRAM), system.url, system.url if with_backend else ""]
    return float(subprocess.check_output(command, cwd=PROGRAM.parent, env=variables, timeout=60))


def sender(bench: Bench) -> Iterator[Row]:
    """Every measurement is a fresh process that has imported Celery, and finds its bytecode cached."""
    with ExitStack() as stack:
        setup = Setup(slots=1)
        ours = stack.enter_context(on_dida(setup, "--storage-nodes", "1", "--worker-nodes", "1"))
        systems = [ours, *filter(None, [bench.peer(stack, "Celery", on_redis(setup))])]
        for what, with_backend in (("a process's first delay(), CPU time", False), ("  with a result backend", True)):
            sends = [partial(_first_send, each, with_backend) for each in systems]
            for send in sends:  # this writes the bytecode
                send()
            turns = bench.in_turns(*sends * PROCESSES)
            dida, *redis = (
                Figure.median([ms for turn in turns[side :: len(sends)] for ms in turn], "ms")
                for side in range(len(sends))
            )
            beside = tuple(Beside("default Redis", each, at_most(1.1)) for each in redis)
            yield Row(group="sender", what=what, dida=dida, beside=beside)
