"""The client of the storage: which replica to ask, sessions and retries. Read `operations` first."""
