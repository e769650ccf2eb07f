"""Lines, links and TLS: how bytes become messages and `cmd_` methods, and the client side of that.

`wire` is pure, and has the grammar and every message. `security` has certificates, tokens and permissions, and `tls`
applies them to connections. Read `lines` first.

`replication` has what storage nodes say to each other over these lines: gossip, two-phase commit, pings and views.
"""
