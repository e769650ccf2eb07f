"""The rows for storage nodes: disks, groups, transactions and watchers."""
