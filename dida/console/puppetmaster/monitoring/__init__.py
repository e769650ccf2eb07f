"""The console's view of the messages between all nodes, as lines and as a sequence diagram.

`monitors` keeps a `feed` open to each node, merges their events on a `timeline`, and prints them or adds them to the
`diagram`, which `svg` draws.
"""
