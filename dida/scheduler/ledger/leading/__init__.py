"""The election and the batches, and the leader's link to its executions and its status. Read `leadership` first."""
