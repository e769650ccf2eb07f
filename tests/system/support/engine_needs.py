"""Reads a run's state in a system with an engine."""


def state(d):
    return "".join(text for node in d.status() for text in node.get("engines", {}).values())
