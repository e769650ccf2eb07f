"""Enumerates lasting sets of broken links between simulated storage nodes, which have the default timeouts.

tests/storage/replication/links/test_enumeration.py judges the cases, beside the stored findings of release 0.10.0.
"""
