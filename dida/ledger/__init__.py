"""The ledger: durable runs, queues and schedules, as rows in the replicated store that only the leader writes.

Pure: clocks come in as functions, and whatever must be done comes out as values. The scheduler and the simulator drive
the same code. docs/explanation/ledger.md has the rules.
"""
