"""A client finds the scheduler that has taken over, although another kind of node now has the dead leader's port."""

import pytest

from dida import errors
from dida.base.addresses import Address
from dida.client import sync
from dida.client.requests.conversation import Conversation
from dida.protocols.security.client import Access
from dida.protocols.wire.durable import ListQueues
from dida.protocols.wire.messages import Error, Ok, Status
from dida.protocols.wire.runs import Cancel

OLD, NEW = Address("localhost", 1), Address("localhost", 2)


class TwoNodes(sync.Driver):
    """The node at the old leader's address has that role, and accepts nothing but `cancel`."""

    def __init__(self, role):
        super().__init__((), Access())
        self.role = role
        self.talk = Conversation(["localhost:1"], "s", lambda: 0.0)
        self.talk.nodes.schedulers = [OLD, NEW]

    async def ask(self, step):
        if isinstance(step.request, Status):
            return Ok((), {"role": self.role if step.address == OLD else "scheduler"})
        if step.address == NEW:
            return Ok(("from the new leader",))
        return Ok() if isinstance(step.request, Cancel) else Error(errors.UNKNOWN_VERB, ("queues",))


@pytest.mark.parametrize("asked", [ListQueues(), Cancel("r1")], ids=["queues", "cancel"])
@pytest.mark.parametrize("role", ["worker", "storage", "pcs"])
def test_a_request_goes_on_to_the_next_scheduler(role, asked):
    nodes = TwoNodes(role)
    assert nodes(nodes.talk.ask_leader(asked)).words == ("from the new leader",)
    assert nodes.talk.nodes.schedulers[0] == NEW


def test_an_older_scheduler_refuses_a_newer_verb():
    nodes = TwoNodes("scheduler")
    with pytest.raises(errors.UnknownVerb):
        nodes(nodes.talk.ask_leader(ListQueues()))
