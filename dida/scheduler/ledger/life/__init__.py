"""A durable run's way from phase to phase, and all that can divert it. Read `transitions` first."""
