"""Lines, links and TLS: how bytes become messages and `cmd_` methods, and the client side of that.

`wire` is pure, and has the grammar and every message. `security` has certificates, tokens and permissions, and `tls`
applies them to connections. Read `lines` first.

Storage nodes speak three protocols over these lines. `dida.storage.replication.messages` has their verbs, and their
rules are pure state machines:

- gossip (`gossip`, `fetch`): `dida.storage.replication.gossip`
- two-phase commit (`prepare`, `release`): `dida.storage.replication.coordinator` and
  `dida.storage.replication.participant`
- pings (`heartbeat`, `suspect`): `dida.storage.replication.detection`
"""
