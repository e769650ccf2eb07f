"""Agreement on which storage nodes form the group: view changes, joining, leaving and partitions.

Read `membership` first.
"""
