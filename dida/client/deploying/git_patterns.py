"""Parses and matches `.gitignore` patterns, which `include` in `[app]` uses too.

As in git, a pattern is compared with the bytes of a path, and a malformed line of a `.gitignore` matches nothing. The
Python libraries for this differ from git in bracket expressions such as `[[:digit:]]` and `[^a]`. Source:
https://git-scm.com/docs/gitignore
"""

from __future__ import annotations

import os
import re
import string

from attrs import frozen

_CLASSES = {
    b"alnum": string.ascii_letters + string.digits,
    b"alpha": string.ascii_letters,
    b"blank": " \t",
    b"cntrl": "".join(map(chr, (*range(32), 127))),
    b"digit": string.digits,
    b"graph": string.ascii_letters + string.digits + string.punctuation,
    b"lower": string.ascii_lowercase,
    b"print": string.ascii_letters + string.digits + string.punctuation + " ",
    b"punct": string.punctuation,
    b"space": " \t\n\r",
    b"upper": string.ascii_uppercase,
    b"xdigit": string.hexdigits,
}
_TOKEN = re.compile(
    rb"""
      (?P<directories> (?<![^/]) \*{2,} / )
    | (?P<everything>  (?<![^/]) \*{2,} (?= \Z | \\/ ) )
    | (?P<star> \*+ )
    | (?P<any> \? )
    | (?P<bracket> \[ [!^]? )
    | (?P<literal> \\. | [^\\] )
    """,
    re.VERBOSE | re.DOTALL,
)
_WILDCARDS = {"directories": rb"(?:[^/]+/)*", "everything": rb".*", "star": rb"[^/]*", "any": rb"[^/]"}
_MEMBER = re.compile(
    rb"\[: (?P<name> [^\]]* ) :\] | (?P<first> \\. | [^\\] ) (?: - (?P<last> \\. | [^\\\]] ) )?", re.VERBOSE | re.DOTALL
)


@frozen
class Pattern:
    """One line of a `.gitignore`."""

    negated: bool
    directories_only: bool
    prefix: str
    """The literal prefix with which every matching path begins."""
    _regex: re.Pattern[bytes]

    def matches(self, path: str, is_directory: bool) -> bool:
        """Return True if the pattern matches a relative path itself. A match of a parent directory does not count."""
        return (is_directory or not self.directories_only) and self._regex.fullmatch(os.fsencode(path)) is not None


def parse(line: str) -> Pattern | None:
    """Return the pattern in a line; None for a comment, a blank line or a malformed pattern."""
    text = re.sub(r"(\\.)| +$", r"\1", line).removeprefix("!")
    glob = text.removesuffix("/")
    if not glob or line.startswith("#"):
        return None
    glob = glob.removeprefix("/") if "/" in glob else f"**/{glob}"
    try:
        regex = re.compile(_translated(os.fsencode(glob)), re.DOTALL)
    except ValueError:
        return None
    prefix = re.split(r"[*?[\\]", glob)[0]
    return Pattern(line.startswith("!"), text.endswith("/"), prefix, regex)


def _translated(glob: bytes) -> bytes:
    """Return the regular expression for a glob. Raises ValueError."""
    regex = b""
    position = 0
    while position < len(glob):
        token = _TOKEN.match(glob, position)
        if token is None:
            raise ValueError("it ends in a backslash")
        position = token.end()
        if token["literal"]:
            regex += re.escape(token[0][-1:])
        elif token["bracket"]:
            members, position = _bracket(glob, position)
            if token[0] != b"[":
                members = set(range(256)) - members
            members.discard(ord("/"))
            regex += b"[%s]" % re.escape(bytes(sorted(members))) if members else b"(?!)"
        else:
            regex += _WILDCARDS[str(token.lastgroup)]
    return regex


def _bracket(glob: bytes, start: int) -> tuple[set[int], int]:
    """Return the bytes that a bracket expression lists from `start` on, and where it ends. Raises ValueError."""
    members: set[int] = set()
    position = start
    while position == start or not glob.startswith(b"]", position):  # the first member may be a ]
        member = _MEMBER.match(glob, position)
        if member is None:
            raise ValueError("a bracket is not closed")
        position = member.end()
        if member["first"]:
            first = member["first"][-1]
            last = (member["last"] or member["first"])[-1]
            members.update([first], range(first, last + 1))
        elif member["name"] in _CLASSES:
            members.update(_CLASSES[member["name"]].encode())
        else:
            raise ValueError("there is no such character class")
    return members, position + 1
