"""Carries requests to nodes or through a gateway, with the right credentials. Read `driver` first."""
