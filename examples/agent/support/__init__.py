"""A support agent that asks a person before it refunds an order."""
