"""The same order as a flow, which calls the same tasks."""

import dida
from shop.tasks import charge, price, send_receipt


@dida.flow
async def order(flow: dida.Flow, items: list[str]) -> str:
    prices = await flow.map(price, items)
    total = await flow.call(charge, prices)
    return await flow.options(queue="mail").call(send_receipt, total)
