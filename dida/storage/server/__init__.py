"""The storage node's server, which runs the state machines of `dida.storage.replication` on the reactor.

Options and the twistd service are in `dida.services.storage`. Read `node` first.
"""
