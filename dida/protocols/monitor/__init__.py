"""Implements the `monitor` verb, with which a node shows the messages that it sends and receives.

While somebody is watching, a node's `recorder` turns its requests and replies into events for the `readers`. `records`,
`runs` and `replication` describe each kind of message, using the helpers in `meaning`.
"""
