"""How a replica handles and queues client requests. Read `requests` first."""
