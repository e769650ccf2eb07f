"""Cleans up pasted tokens for joining a cluster, and hides tokens in error messages."""

from __future__ import annotations

import re

_DEBRIS = re.compile("[\\s\\\\\"'`\u2018\u2019\u201c\u201d]")
_TOKEN = re.compile(r"dida(?:[12]|-secret)\.[\w-]{24,}(?:(?:\\+[nr]|\\+x0[ad]|\n)\s*|[\w.-])*")


def cleaned(text: str) -> str:
    """Return a token without the quotes and line breaks that an email or an env file has added."""
    return _DEBRIS.sub("", text)


def hidden(message: str) -> str:
    """Return an error message with each recognizable token replaced by `TOKEN`.

    A message may quote a token that was passed as the wrong argument. A token is recognized by its prefix, such as
    `dida2.`, so an access token without one is not hidden.
    """
    return _TOKEN.sub("TOKEN", message)
