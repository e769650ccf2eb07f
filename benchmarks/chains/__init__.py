"""The rows for chains and their steps, and the peers that run chains."""
