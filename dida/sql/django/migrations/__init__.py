"""Django migrations for the outbox and receipts tables."""
