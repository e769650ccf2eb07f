"""The protocols that storage nodes speak with each other. Each module in this table begins with an example exchange.

| protocol | messages | rules, in `dida.storage.replication` |
| --- | --- | --- |
| gossip | `gossip` | `gossip` |
| two-phase commit | `commit` | `commit` |
| pings | `pings` | `detection` |
| changes of membership | `views` | `views` |

The examples leave out each line's tag, and the requests' fields `cluster` and `lineage`. This package does no I/O:
`dida.storage.server.peers` sends the messages.
"""
