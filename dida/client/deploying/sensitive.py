"""Recognizes the files and directories of a project that must never be deployed."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

from dida.base.permissions import USER_ROLES

DATABASE = "a SQLite database"
KEY_SUFFIXES = (".key", ".p8", ".pk8", ".p12", ".pfx", ".jks", ".jceks", ".keystore", ".ppk")
_HEADER = rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)?-----"
_WHOLE_KEY = re.compile(_HEADER + rb"""(?:\\[nr]|[\s"'+,b]){0,100}(?:Proc-Type:|Version:|[A-Za-z0-9+/]{60})""")
"""Matches a private key's PEM header followed by the start of its body, also inside a string literal."""
_KEY_HEADER = re.compile(rb"^[ \t]*" + _HEADER + rb"|" + _HEADER + rb"(?:\\r)?\\n[A-Za-z0-9+/]", re.MULTILINE)
_TOKEN_HASHES = re.compile(rf"\s*(?:#.*\n\s*)*[0-9a-f]{{64}} +(?:{'|'.join(USER_ROLES)}|worker) ".encode())
_TOKEN = re.compile(rb"(?:dida2\.[\w-]{43}\.)?[\w-]{43}\s*")
_SECRET = re.compile(rb"dida(?:-secret|2\.[\w-]{43})\.[\w-]{43}")
"""Matches a DIDA server secret, or an access token that includes the fingerprint of a certificate authority."""
_BACKUP_FILE = re.compile(r"([0-9]{6,}-[0-9a-f]{6})\.(json|records-[0-9]+|history|blobs|open|pruning)")
_SQLITE = b"SQLite format 3\0"
_DATABASE_SUFFIXES = (".sqlite", ".sqlite3")
DATABASE_ENDINGS = (*_DATABASE_SUFFIXES, ".db")
JOURNAL_ENDINGS = ("-wal", "-shm", "-journal")


def sensitive_file(path: Path, content: bytes) -> str:
    """Return what makes a file sensitive, such as "a private key"; empty if nothing does."""
    from dida.protocols.security.variables import SECRETS_FILE  # a worker without TLS does not load that package

    is_code = path.suffix in (".py", ".pyi")
    if content.startswith(_SQLITE) or path.suffix in _DATABASE_SUFFIXES or _belongs_to_database(path):
        return DATABASE
    if path.suffix.lower() in KEY_SUFFIXES or (
        b"PRIVATE KEY" in content and (_WHOLE_KEY.search(content) or (not is_code and _KEY_HEADER.search(content)))
    ):
        return "a private key"
    if not is_code and (path.name in ("token", "tokens") or _TOKEN_HASHES.match(content) or _TOKEN.fullmatch(content)):
        return "a token file"
    if path.name == SECRETS_FILE or (not is_code and _SECRET.search(content)):
        return "a file of secrets"
    return ""


def _belongs_to_database(path: Path) -> bool:
    name, _, ending = path.name.rpartition("-")
    if not name or f"-{ending}" not in JOURNAL_ENDINGS:
        return False
    return name.endswith(DATABASE_ENDINGS) or is_database(path.with_name(name))


def is_database(path: Path) -> bool:
    """Return True for a file with the header of an SQLite database. Raises OSError."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(_SQLITE)) == _SQLITE


def is_backup(path: Path) -> bool:
    """Return True if a path holds DIDA backups.

    The path may be a whole directory of backups. It may also be one part of a backup, in a directory that has other
    files too. See `dida.supervisor.backup.repository` for the layout.
    """
    if _BACKUP_FILE.fullmatch(path.name):
        return os.path.isdir(path.parent / "contents")
    if path.name == "contents" and any(map(_BACKUP_FILE.fullmatch, os.listdir(path.parent))):
        return True
    if not os.path.isdir(path / "contents"):
        return False
    names = [name for name in os.listdir(path) if name != "contents" and not name.startswith(("partial-", "."))]
    return bool(names) and all(map(_BACKUP_FILE.fullmatch, names))


def is_data_directory(directory: Path) -> bool:
    """Return True for the data directory of a node (`dida.storage.disk.folder`)."""
    try:
        identity = directory / "identity.json"
        return identity.is_file() and {"format", "role", "id"} <= json.loads(identity.read_bytes()).keys()
    except (OSError, ValueError, AttributeError):
        return False
