"""The transport beneath the lines: sockets, TLS, buffers, a listening port's limits, and a pool of links."""
