"""A node asks for a flush only if it can then send."""

from dida.protocols.wire.messages import Ok, UpdateIf, Write
from tests.support.simnet import Hand


def test_a_node_that_stops_serving_with_a_batch_does_not_flush_in_a_loop():
    net = Hand(3)
    key = net.key_at(1)
    net.answer(1, Write(key, "old"))
    net.gathering = True
    token = net.ask(1, UpdateIf(key, "old", "new"))
    node = net.replicas[1]
    assert node.commit.wants_flush

    node.context.serving = False
    assert node.flush(net.now) == []
    node.context.serving, net.gathering = True, False
    assert net.run(5, lambda: token in net.replies)
    assert isinstance(net.replies[token], Ok)
