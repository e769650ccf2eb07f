"""The `dida` command line. Its commands need no reactor, and each imports what it needs when it runs.

Read `main` first.
"""
