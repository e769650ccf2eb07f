"""Operators as typed functions: the decorators, the context, typed state and the encoding of values.

A decorated function becomes an ordinary operator class, so workers treat both alike. Nothing here imports Twisted.
"""
