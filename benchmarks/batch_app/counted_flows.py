"""A workflow that counts how often its code passes a call, including in replays."""

from itertools import count

import dida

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
