"""The rows for running a system: failovers, backups, TLS, monitoring, the command and the dashboard."""
