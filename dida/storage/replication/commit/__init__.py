"""Two-phase commit. Read `coordinator` first, and then `participant`."""
