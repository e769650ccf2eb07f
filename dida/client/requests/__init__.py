"""The clients' logic without any I/O: which request goes to which node, and what the replies mean.

Read `conversation` first.
"""
