"""The options of a task or a flow also apply to the runs that `find` returns."""

import asyncio

import dida


def test_a_run_that_is_found_does_not_wait_for_a_parked_flow_if_told_so(dida_client):
    names = iter("ab")

    @dida.task
    def echo(name: str) -> str:
        return name

    @dida.flow
    async def fickle(flow: dida.Flow) -> None:
        await flow.call(echo, next(names))

    dida_client.system.durable.crashes = lambda turn: True
    run = fickle.enqueue()
    assert run.status().phase == "parked"
    impatient = fickle.options(wait_parked=False)

    async def awaited_outcome():
        return await (await impatient.afind(run.id)).outcome(timeout=1)

    assert impatient.find(run.id).outcome(timeout=1).reason.startswith("parked")
    assert asyncio.run(awaited_outcome()).reason.startswith("parked")
