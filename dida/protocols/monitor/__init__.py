"""`monitor`: a node shows the messages that it sends and receives.

The `recorder` of a node sees its requests and replies while somebody is watching, and hands them as events to the
`readers`. `records`, `runs` and `replication` say what each message means, in the terms of `meaning`.
"""
