"""A replica's state as a whole, its snapshots, and its recovery from a disk. Read `replica_state` first."""
