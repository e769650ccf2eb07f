"""The exchanges with which the protocols' modules open are real lines."""

import json
import re

import pytest

from dida.protocols.replication import commit, gossip, pings, views
from dida.protocols.replication.messages import PEER
from dida.protocols.replication.peers import Has
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import vocabulary

REPLIES = {
    gossip.Gossip: Has,
    gossip.Fetch: gossip.Fetched,
    commit.Prepare: commit.Granted,
    pings.Heartbeat: pings.Alive,
    pings.Suspect: pings.Silence,
    views.Flush: Has,
}


def exchange_in(module):
    """Return the sender, the receiver and the line of each message. A line may go on in deeper ones."""
    text = re.sub(r"\n {14}", "", module.__doc__)
    return [(one, other, line.encode()) for one, other, line in re.findall(r"(?m)^    (s\d) -> (s\d)  (.*)", text)]


@pytest.mark.parametrize("module", [gossip, commit, pings, views], ids=lambda module: module.__name__)
def test_each_request_is_encoded_as_shown_and_gets_a_reply_of_its_form(module):
    exchange, unanswered = exchange_in(module), {}
    assert len(exchange) >= 4
    for sender, receiver, line in exchange:
        if line.startswith(b"ok"):
            request, reply = unanswered.pop((receiver, sender)), grammar.decode_reply(line)[1]
            if form := REPLIES.get(type(request)):
                grammar.structure(reply.object, form)
                assert reply.object.keys() <= set(form.__struct_encode_fields__)
            else:
                assert isinstance(request, commit.Forward | views.Install)
        else:
            unanswered[sender, receiver] = request = grammar.decode(line, vocabulary(*PEER))[1]
            assert type(request).__module__ == module.__name__
            assert json.loads(grammar.encode(request).partition(b" ")[2]) == json.loads(line.partition(b" ")[2])
    assert not unanswered
