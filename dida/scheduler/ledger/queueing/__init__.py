"""Decides which queued run starts next, by limits, priorities, rates, labels and fairness. Read `queues` first."""
