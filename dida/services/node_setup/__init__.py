"""What several services set up from their options: ports, security, memory limits, metrics, traces and engines."""
