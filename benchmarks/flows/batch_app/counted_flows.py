"""A workflow that counts how often its code passes a call, including in replays."""

import resource
from itertools import count

import dida

HOLDING_STEPS = 5
_passes = count()


@dida.task
def step(number: int) -> int:
    return number


@dida.flow
async def counted(flow: dida.Flow, steps: int) -> None:
    for number in range(steps):
        await flow.call(step, number)
        next(_passes)


@dida.task
def passes(unused: int) -> int:
    return next(_passes)


@dida.flow
async def holding(flow: dida.Flow, text: str) -> None:
    for number in range(HOLDING_STEPS):
        await flow.call(step, number)
        next(_passes)


@dida.task
def peak_kib(unused: int) -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
