"""Turns a message's `argsrepr` and `kwargsrepr` into the arguments of a call.

The message's body is never read, so whatever the sender has hidden stays hidden. The texts need not be valid Python:
Celery truncates them, and a sender may put anything in their place.
"""

from __future__ import annotations

import re

from dida.base.arguments import MAX_ARGUMENTS_LENGTH, join_arguments

_TOKEN = re.compile(r"""'(?P<key>\w+)': |'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+"|(?P<open>[(\[{])|(?P<close>[)\]}])""")


def arguments_of(argsrepr: object, kwargsrepr: object) -> str:
    """Return `(7, force=True)` for `(7,)` and `{'force': True}`."""
    args = str(argsrepr or "")
    kwargs = str(kwargsrepr or "")
    if args[:1] + args[-1:] in ("()", "[]"):
        args = args[1:-1].removesuffix(",")
    if kwargs[:1] + kwargs[-1:] == "{}":
        kwargs = _as_keywords(kwargs[1:-1][:MAX_ARGUMENTS_LENGTH])
    return join_arguments([args, kwargs])


def _as_keywords(items: str) -> str:
    """Replace `'name': ` with `name=`, except inside strings and nested values."""
    depth = 0

    def rewrite(token: re.Match[str]) -> str:
        nonlocal depth
        if token["open"]:
            depth += 1
        elif token["close"]:
            depth -= 1
        return f"{token['key']}=" if token["key"] and depth == 0 else token[0]

    return _TOKEN.sub(rewrite, items)
