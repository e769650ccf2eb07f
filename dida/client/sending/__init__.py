"""Sends tasks and waits for them, on the client that a whole process shares. Read `tasks` first."""
