"""The protocols that storage nodes speak with each other. Each module opens with an exchange in real lines.

| protocol | messages | rules, in `dida.storage.replication` |
| --- | --- | --- |
| gossip | `gossip` | `gossip` |
| two-phase commit | `commit` | `commit` |
| pings | `pings` | `detection` |
| changes of membership | `views` | `views` |

The examples leave out each line's tag, and the members `cluster` and `lineage` that every request carries. This package
is pure: `dida.storage.server.peers` puts the messages on connections.
"""
