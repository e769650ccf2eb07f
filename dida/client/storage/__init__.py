"""The storage client, which chooses replicas, tracks sessions and retries requests. Read `operations` first."""
