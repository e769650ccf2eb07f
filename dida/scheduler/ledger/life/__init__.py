"""The lifecycle of a durable run: its phases, retries and cancellation. Read `transitions` first."""
