"""The rows for queues and workflows, and the peers that run workflows."""
