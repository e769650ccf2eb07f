"""The files and locks in a node's `--data` folder. Nothing here uses Twisted.

Read `log` first.
"""
