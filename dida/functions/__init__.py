"""The API that users' task code works with: the decorators, the context, typed state and the encoding of values.

`flows` has the API of flows and their replay. None of this needs Twisted. Read `definition` first.
"""
