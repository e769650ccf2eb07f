"""Join tokens as people paste them."""

from __future__ import annotations

import re

_DEBRIS = re.compile("[\\s\\\\\"'`\u2018\u2019\u201c\u201d]")
_TOKEN = re.compile(r"dida(?:[12]|-secret)\.[\w-]{24,}(?:(?:\\+[nr]|\\+x0[ad]|\n)\s*|[\w.-])*")


def cleaned(text: str) -> str:
    """Return a token without the quotes and line breaks that a mail or a file of variables has added."""
    return _DEBRIS.sub("", text)


def hidden(message: str) -> str:
    """Return an error message without any token, which it may quote if one was given in the wrong place."""
    return _TOKEN.sub("TOKEN", message)
