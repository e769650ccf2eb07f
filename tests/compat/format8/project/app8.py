"""The code whose runs are in the data of format 8."""

import dida


@dida.task
def shout(word: str) -> str:
    return word.upper()


@dida.task(atomic=True, retries=0)
def sell(ctx: dida.Context) -> str:
    shout.enqueue("sold")
    return "sold"


@dida.flow
async def chorus(flow: dida.Flow) -> str:
    first = await flow.call(shout, "do")
    flow.publish("waits", True)
    return f"{first} {await flow.call(shout, await flow.signal('go', str))}"
