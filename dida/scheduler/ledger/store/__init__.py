"""The ledger's rows, the table that collects their changes into batches, and the effects that wait for a commit.

Read `table` first.
"""
