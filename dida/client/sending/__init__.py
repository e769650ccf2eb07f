"""Sends tasks and waits for their results, through one client that the whole process shares. Read `tasks` first."""
