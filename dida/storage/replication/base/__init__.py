"""What all state machines of a replica share: its configuration, its view and its outputs. Read `context` first."""
