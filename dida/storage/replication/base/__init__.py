"""What a replica's state machines share: its configuration, membership view and outputs. Read `context` first."""
