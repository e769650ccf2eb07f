"""Reads a secret from the environment variable NAME, or from the file that NAME_FILE names."""

from __future__ import annotations

import os

from dida.errors import UserError

MAX_SECRET_FILE_BYTES = 4096
SECRETS_FILE = "dida.env"
"""The usual name of the file that holds the output of `dida secrets`."""
SECRETS = ("DIDA_BACKUP_PASSPHRASE", "DIDA_JOIN_TOKEN", "DIDA_SERVER_SECRET", "DIDA_TOKEN")


def secret_from(name: str) -> str:
    """Return a secret, or an empty string if it is not set. Raises UserError, which never quotes the secret."""
    value = os.environ.get(name, "")
    path = os.environ.get(f"{name}_FILE")
    if not path:
        return value
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_SECRET_FILE_BYTES + 1)
    except OSError as problem:
        if value:  # an entrypoint may have read the file, and then dropped its privileges
            return value
        what = path if os.sep in path else "the file"  # anything else may be the secret itself
        reason = (problem.strerror or "").lower()
        raise UserError(f"cannot read {what} ({reason}): correct {name}_FILE") from None
    in_file = content.decode("utf-8-sig", "surrogateescape").rstrip("\r\n")
    if name in os.environ and value.removeprefix("\ufeff").strip() == in_file.strip():
        return value
    if value:
        raise UserError(f"both {name} and {name}_FILE are set, to different secrets: unset one of them")
    if not in_file or "\n" in in_file or len(content) > MAX_SECRET_FILE_BYTES:
        raise UserError(f"{path}, which {name}_FILE names, must contain only the secret, on one line")
    return in_file


def drop_secret(name: str) -> None:
    """Remove the variables NAME and NAME_FILE of a secret from the environment."""
    os.environ.pop(name, None)
    os.environ.pop(f"{name}_FILE", None)


def take_secret(name: str) -> str:
    """Return a secret and remove it from the environment, so that child processes do not inherit it."""
    value = secret_from(name)
    drop_secret(name)
    return value
