"""Who may use a port: roles by certificate, token or local account, and the checks of a node that joins."""
