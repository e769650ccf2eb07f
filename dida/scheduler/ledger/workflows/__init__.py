"""The state of workflows: their histories, signals, builds and compensations. Read `flows` first."""
