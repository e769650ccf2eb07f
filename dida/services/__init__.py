"""The twistd services of DIDA's nodes and control processes: their options, and the code that starts each.

Read `node` first.
"""
