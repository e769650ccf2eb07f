"""The protocols of DIDA's nodes and its console. Read `line_server` first.

line_server, line_client    the two ends of the line protocol
node_commands               the verbs that every node has, each a `cmd_` method
stdio                       the puppetmaster's console
replication/                the messages between storage nodes: gossip, two-phase commit, pings and views
wire/                       the grammar, and all other messages
connections/, access/       sockets and TLS; who may use a port
partitions/                 real and simulated broken links
security/, monitor/         certificates and tokens; what observers see
"""
