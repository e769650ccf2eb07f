"""Access tokens, with which a person or program authenticates instead of a certificate, and the file that lists them.

The file has a line for each token: its hash, its role, its name, and its last valid day. So a lost token cannot be
recovered, only replaced. The file is copied to the machines, and reloaded when it changes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import date, timedelta
from hmac import compare_digest
from pathlib import Path
from secrets import token_bytes

from attrs import frozen

from dida.base.addresses import is_transient
from dida.base.permissions import USER_ROLES, Permission, granted
from dida.base.text import decode_text
from dida.errors import UserError
from dida.protocols.security.files import Watched, alone_in, write
from dida.protocols.security.pinning import pinned_token, to_text
from dida.protocols.security.proofs import digest_of, proof_for, tag_of

TOKEN_RANDOM_BYTES = 32
"""The number of random bytes in a token."""
MAX_TOKEN = 200
"""The maximum length of a token, in characters. Longer ones are rejected without a lookup."""
NEVER = "never"
"""The expiry date of a token that does not expire."""
WORKER = "worker"
"""The role of a token for `dida worker`.

Such a token has the `runner` permission, and can also be exchanged for a worker's certificate.
"""
ROLES = (*map(str, USER_ROLES), WORKER)
_DAY = re.compile(r"\d{4}-\d\d-\d\d")


@frozen
class Token:
    """One entry of the token file. It has the token's hash, not the token itself."""

    digest: str
    permission: Permission
    name: str
    until: str
    """The last day on which the token is valid (UTC), or `never`."""
    is_for_workers: bool = False

    @classmethod
    def with_role(cls, digest: str, role: str, name: str, until: str = NEVER) -> Token:
        """Create the entry for a token whose role is one of `ROLES`."""
        return cls(digest, Permission.RUNNER if role == WORKER else Permission(role), name, until, role == WORKER)

    @property
    def role(self) -> str:
        return WORKER if self.is_for_workers else str(self.permission)

    @property
    def tag(self) -> str:
        return tag_of(self.digest)

    def listed(self) -> dict[str, str]:
        """Return what `dida token list` shows."""
        return {"name": self.name, "permission": self.role, "until": self.until}

    def __str__(self) -> str:
        return f"{self.digest} {self.role} {self.name} {self.until}"

    def holds(self, day: str) -> bool:
        return self.until == NEVER or day <= self.until


def last_day(today: date, days: int | None) -> str:
    """Return the last valid day of a token that lasts `days` from `today`, or `never` if `days` is None or 0."""
    return (today + timedelta(days=days)).isoformat() if days else NEVER


def has_worker_token(lines: Iterable[str]) -> bool:
    """Return True if any of these lines of a token file has the role `worker`."""
    return any(line.split()[1] == WORKER for line in lines)


def lines_for_worker(line: str, worker: str) -> list[str]:
    """Convert a line of the token file into the lines that one `dida worker` may see.

    The worker must not learn the token's digest. So the digest is replaced with the hash of a secret that is valid only
    at that worker (`proof_for`). A token with the role `worker` gets a second line, with its public id (`tag_of`).
    """
    digest, rest = line.split(maxsplit=1)
    lines = [f"{digest_of(proof_for(worker, digest))} {rest}"]
    if has_worker_token([line]):
        lines.append(f"{tag_of(digest)} {rest}")
    return lines


def parse(text: str, path: Path) -> tuple[Token, ...]:
    """Parse the text of a token file. Raises UserError, with the line number, if a line is invalid."""
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or line.startswith("#"):
            continue
        good = len(words) == 4 and len(words[0]) == 64 and words[0].isascii() and words[1] in ROLES
        if not good or not (words[3] == NEVER or _DAY.fullmatch(words[3])):
            raise UserError(f"{path}, line {number}: expected HASH PERMISSION NAME DAY, as dida token new writes it")
        try:
            if words[3] != NEVER:
                date.fromisoformat(words[3])
        except ValueError:
            raise UserError(f"{path}, line {number}: {words[3]} is not a date: write YYYY-MM-DD, or {NEVER}") from None
        found.append(Token.with_role(*words))
    return tuple(found)


class Tokens:
    """Validates tokens against a token file, which is reloaded when it changes."""

    def __init__(self, path: Path, node: str = "") -> None:
        """Load the file for the node whose id is `node`. Raises UserError if it cannot be read."""
        self._worker = node if is_transient(node) else ""
        self._file = Watched(path, lambda text: parse(decode_text(text, str(path), "replace"), path))

    @property
    def problem(self) -> str:
        """Why the file could not be used when it was last read, or empty if it could."""
        return self._file.problem

    def entries(self) -> tuple[Token, ...]:
        """Return the tokens in the file, including those that have expired."""
        return self._file.value() if self._file.path.exists() else ()

    def has_worker_token(self) -> bool:
        """Return True if one of the tokens is for `dida worker`."""
        return any(token.is_for_workers for token in self._file.value())

    def permissions(self, secret: str, day: str) -> frozenset[Permission] | None:
        """Return what a token allows on a day (as in 2026-12-31); None if it is unknown, revoked, or has expired."""
        found = self.find(secret, day)
        return granted(found.permission) if found is not None else None

    def find(self, secret: str, day: str) -> Token | None:
        """Return the entry for the token `secret`, or None if it is unknown or not valid on `day`."""
        if len(secret) > MAX_TOKEN:
            return None
        digest, found = digest_of(secret), None
        digests = [digest]
        if self._worker:  # clients such as Prometheus send the token itself, not its proof
            digests.append(digest_of(proof_for(self._worker, digest)))
        if not self._file.path.exists():
            return None  # whoever has removed it wants no token to count
        for token in self._file.value():  # to the end, whatever is found: the time tells nothing
            if any(compare_digest(token.digest, each) for each in digests) and token.holds(day):
                found = token
        return found

    def worker_tags(self, day: str) -> frozenset[str]:
        """Return the tags (public identifiers) of the worker tokens that are valid on `day`.

        On a `dida worker`, the result has other hashes too, because its file does not mark which are tags.
        """
        valid = [token for token in self.entries() if token.is_for_workers and token.holds(day)]
        tags = {token.tag for token in valid}
        if self._worker:  # see `lines_for_worker`
            tags.update(token.digest for token in valid)
        return frozenset(tags)


def new(path: Path, permission: str, name: str, until: str = NEVER, pin: str = "") -> str:
    """Create a token, add its hash to the file, and return the token, which is stored nowhere.

    `permission` is one of `ROLES`, and `pin` is the hash of the CA's key, if it is known. Raises UserError if the name
    is invalid or taken.
    """
    if not re.fullmatch(r"[\w.@-]{1,100}", name):
        raise UserError(f"invalid name {name!r}: letters, digits and . @ _ - only")
    random = token_bytes(TOKEN_RANDOM_BYTES)
    secret = pinned_token(pin, random) if pin else to_text(random)
    with alone_in(path.absolute().parent):
        known = entries(path)
        if any(token.name == name for token in known):
            raise UserError(f"there is a token {name} already: choose another name, or revoke that one")
        _write(path, [*known, Token.with_role(digest_of(secret), permission, name, until)])
    return secret


def revoke(path: Path, name: str) -> None:
    """Remove a token; UserError if there is none of that name."""
    with alone_in(path.absolute().parent):
        known = entries(path)
        left = [token for token in known if token.name != name]
        if len(left) == len(known):
            raise UserError(f"there is no token {name} in {path}: dida token list shows them")
        _write(path, left)


def entries(path: Path) -> tuple[Token, ...]:
    """Return the tokens of a file; none if there is no file."""
    try:
        return parse(decode_text(path.read_bytes(), str(path), "replace"), path)
    except FileNotFoundError:
        return ()
    except OSError as problem:
        raise UserError(f"cannot read {path}: {(problem.strerror or '').lower()}") from None


def _write(path: Path, tokens: Iterable[Token]) -> None:
    write(path, "".join(f"{token}\n" for token in tokens).encode(), 0o600)
