"""Advances workflows by sending their events to workers and recording the commands. Read `turns` first."""
