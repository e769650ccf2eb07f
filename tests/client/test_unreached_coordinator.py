"""A leader that cannot reach the ledger's coordinator waits for it only once."""

from types import SimpleNamespace

import pytest
from twisted.internet.testing import MemoryReactorClock

from dida.base.addresses import StorageAddress
from dida.client.storage.storage_client import StorageClient
from dida.errors import TimedOut
from dida.protocols.wire.messages import LedgerRead, Ok

MEMBERS = [StorageAddress.parse(f"{n}=s{n}@localhost:{n}") for n in (1, 2, 3, 4)]


@pytest.mark.parametrize("groups", [(), ((1, 2), (3, 4))], ids=["one group", "shards"])
def test_a_silent_coordinator_is_asked_last_until_it_answers_again(groups):
    clock, silent, asked = MemoryReactorClock(), {"s1"}, []
    client = StorageClient(clock, MEMBERS)
    client.replicas.on_view("1", 1, MEMBERS, (), groups)

    def send(member, request, timeout, take):
        if isinstance(request, LedgerRead):
            asked.append(member.id)
        if member.id in silent:
            clock.callLater(timeout, take, TimedOut("no reply"))
        else:
            take(Ok())

    def read(times):
        for _ in range(times):
            client.ask_ledger(LedgerRead("leader"))
            clock.pump([1] * 3)

    client.link = lambda member: SimpleNamespace(send=lambda *arguments: send(member, *arguments))
    read(20)
    assert asked == ["s1"] + ["s2"] * 20
    silent.clear()
    read(4)
    assert asked[-1] == "s1" and not clock.getDelayedCalls()
