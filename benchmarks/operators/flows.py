"""Jobs and flows whose steps do nothing."""

import dida


@dida.operator
def empty(text: str) -> str:
    return ""


@dida.flow
async def in_a_row(flow: dida.Flow, calls: int) -> None:
    for _ in range(calls):
        await flow.call(empty, "")


@dida.flow
async def fan_out(flow: dida.Flow, calls: int) -> None:
    await flow.map(empty, [""] * calls)


@dida.flow
async def sleeper(flow: dida.Flow, seconds: int) -> None:
    await flow.sleep(seconds)
