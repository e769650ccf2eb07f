"""The twistd services of DIDA's nodes and control processes: their options, and the code that starts each.

Read `node` first, which the nodes share. `daemon` makes a process behave as a daemon, and `node_setup` has what several
services set up from their options.
"""
