"""What a replica does with its clients' requests, and where they wait. Read `requests` first."""
