import asyncio
import dida


async def main():
    async with await dida.aio.connect("localhost:2000") as d:
        runs = [await d.run("pears", ["ReaderOperator"]) for _ in range(3)]
        print([(await run.result(timeout=10)).output for run in runs])


asyncio.run(main())
