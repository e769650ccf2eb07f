"""Data attached to a durable run: its parent and children, stream, answers and sensitivity. Read `families` first."""
