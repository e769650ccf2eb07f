"""What the evaluation varies and measures, shared by the experiments and their plots."""

REPLICAS = (1, 2, 4, 8)
POLICIES = ("least-active", "round-robin")
PARTS = ("operators", "reads and writes", "gossip delay", "commit", "hand-over")
"""What a run waits for: its operators' own work, the storage over the network, the delay that the node's option puts
before a LOCK round, the commit's lock and rounds, and the way from worker to worker."""
MEASURES = ("messages", "most_messages", "bytes", "converged", "killed", "silent", "change_messages")
"""Of `scale.Size`: what has a growth law."""
