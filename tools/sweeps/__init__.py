"""Seeded runs of the real code under faults, most of them in virtual time."""
