"""Leader election, batch commits, the execution of durable steps, and the leader's status. Read `leadership` first."""
