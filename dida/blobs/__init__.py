"""The blob store, which holds large values and files outside the storage replicas, named by their content's hash.

Read `store` first.
"""
