"""The stored rows, the table that collects their changes into batches, and the effects that wait for those.

Read `table` first.
"""
