"""The line protocol: its servers, which dispatch messages to `cmd_` methods, its clients, and TLS.

`wire` is pure, and has the grammar and every message. `security` has certificates, tokens and permissions, and `tls`
applies them to connections. Read `lines` first.

`replication` has the messages between storage nodes: gossip, two-phase commit, pings and views.
"""
