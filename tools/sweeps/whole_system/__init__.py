"""The sweep of the whole system: real nodes, gateways and clients on one seeded reactor, in virtual time.

Only the reactor, TCP, the clocks, the random bytes and the workers' threads are replaced (`network`, `world`). While
`faults` strike, small `users` check the manual's promises by what the public API returns.
"""
