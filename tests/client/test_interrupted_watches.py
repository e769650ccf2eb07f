"""A watch that cannot go on says so, since a loop that just ends would leave its program with stale values."""

import asyncio

import pytest

from dida.base.records import Change
from dida.base.versions import Version
from dida.client import awaited, sync
from dida.client.requests.conversation import Conversation
from dida.client.requests.watches import LISTED, Batch

CHANGE = Change("k", "v", Version(1, 1))


def storage(module, drive):
    return module.Storage(Conversation(["node:1"], "session", lambda: 0.0), drive)


def fail(reason):
    raise KeyError(reason)


def test_a_watch_does_not_end_quietly_after_on_gap_has_raised():
    changes = storage(sync, lambda call: Batch([CHANGE], LISTED)).watch("k", on_gap=fail)
    with pytest.raises(KeyError):
        next(changes)
    with pytest.raises(RuntimeError, match="the watch of 'k' was interrupted"):
        list(changes)


def test_a_watch_does_not_end_quietly_after_a_timeout():
    async def main():
        delays = iter([0, 60])
        changes = await storage(awaited, lambda call: asyncio.sleep(next(delays))).watch("k")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.01)
        with pytest.raises(RuntimeError, match="the watch of 'k' was interrupted"):
            await anext(changes, None)

    asyncio.run(main())


def test_a_closed_watch_ends():
    changes = storage(sync, lambda call: Batch([CHANGE])).watch("k")
    assert next(changes) == CHANGE
    changes.close()
    assert list(changes) == []

    async def main():
        changes = await storage(awaited, lambda call: asyncio.sleep(0, Batch([CHANGE]))).watch("k")
        assert await anext(changes) == CHANGE
        await changes.aclose()
        assert [change async for change in changes] == []

    asyncio.run(main())
