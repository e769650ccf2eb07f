from twisted.internet.task import react

from dida.addresses import Address, StorageAddress
from dida.client import SchedulerClient, StorageClient
from dida.errors import DidaError


async def main(reactor):
    storage = StorageClient(reactor, [StorageAddress.parse("1=s1@localhost:5001")])
    scheduler = SchedulerClient(reactor, lambda: Address("localhost", 2000))
    try:
        await storage.write("apples", "41")
        run = await scheduler.run("apples", ["IncrementOperator"], after=storage.after)
        result = await scheduler.result(run, wait=30)
        print(result.state, result.text)  # "done" and the output, or "failed" and the reason
        storage.seen.on_reply(result.members)  # from now on this client sees what the run has seen
        print((await storage.read("apples")).value)
    except DidaError as problem:  # an `error` line, or no reply in time
        raise SystemExit(f"chain.py: {problem}")
    finally:
        storage.stop()
        await scheduler.stop()


react(main)
