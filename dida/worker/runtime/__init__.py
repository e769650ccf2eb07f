"""Executing an operator: in a thread, on an event loop, in a process or on an engine."""
