"""The asyncio client: `async with await dida.aio.connect("localhost:2000") as d`."""

from dida.client.aio import connect
from dida.client.awaited import Client, Run

__all__ = ["Client", "Run", "connect"]
