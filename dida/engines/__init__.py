"""Engines: clusters that execute functions for a worker, Dask and Ray. Each is a class of five calls (`Engine`).

They know nothing of steps: a worker gives them the function and its texts. Their packages are imported by `connect`.
"""
