from twisted.internet.task import react

from dida.addresses import StorageAddress
from dida.chain_messages import Result, Run
from dida.protocols.frontend import FrontEnd
from dida.protocols.links import Link


async def main(reactor):
    storage = FrontEnd(reactor, [StorageAddress.parse("1=s1@localhost:5001")])
    scheduler = Link(reactor, "localhost", 2000)
    await storage.write("apples", "41")
    started = await scheduler.ask(Run("apples", ("IncrementOperator",), after=storage.after), timeout=10)
    ended = await scheduler.ask(Result(started.words[0]), timeout=10)
    print(*ended.words)
    storage.seen.on_reply(ended.object)  # from now on this client sees what the run has seen
    print((await storage.read("apples")).value)
    storage.stop()
    await scheduler.stop()


react(main)
