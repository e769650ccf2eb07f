"""The scheduler, which decides what runs where and when, and keeps the outcomes.

`server` has the connections, and `archive` the files of ended runs. The rest is pure: `core` is the state machine that
the server, the simulator and the test client drive, `ledger` has the durable runs, queues and schedules, and
`executions` the table of executions and the choice of workers. Read `core.machine` first.
"""
