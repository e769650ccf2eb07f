"""The gateway: a stateless HTTP interface to runs and records, which talks to the nodes in the line protocol.

`api` has the routes, which do no I/O themselves, and `server` handles the connections.

Read `api` first.
"""
