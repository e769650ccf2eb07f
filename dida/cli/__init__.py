"""The `dida` command line. Most of its commands need no reactor, and each imports what it needs when it runs.

Read `main` first.
"""
