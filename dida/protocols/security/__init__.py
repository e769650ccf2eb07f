"""Authentication and authorization: certificates, tokens and permissions, independent of connections and nodes.

Read `authority` first.
"""
