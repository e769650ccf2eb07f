"""Which queued run starts next: limits, priorities, rates, labels, and the turns of queues. Read `queues` first."""
