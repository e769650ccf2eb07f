"""A bundle: the files of one deployment as a ZIP archive, whose hash is its version."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Mapping
from hashlib import sha256
from io import BytesIO
from pathlib import PurePosixPath
from typing import Any
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile, ZipInfo

import msgspec

from dida.base import decoding
from dida.errors import BadRequest
from dida.protocols.wire.app import APP, APP_FILE, RULES, App
from dida.protocols.wire.deployments import MAX_BUNDLE, PART_BYTES

MAX_UNPACKED_BYTES = 50 * 2**20
MAX_FILES = 5000
RULES_FILE = ".dida-defaults"
"""The file that stamps a bundle with the ledger format whose rules apply to its code.

Before format 9, it has `RULES`, and only an operators folder has it. An application has that stamp in `APP_FILE`.
"""
STAMP = b"9"


def version_of(bundle: bytes) -> str:
    """Return the first 16 hex digits of the bundle's SHA-256."""
    return sha256(bundle).hexdigest()[:16]


def parts_of(bundle: bytes) -> list[bytes]:
    """Cut a bundle into the parts in which it is sent and stored."""
    return [bundle[start : start + PART_BYTES] for start in range(0, len(bundle), PART_BYTES)]


def check_sizes(sizes: Mapping[str, int], packed: int = 0) -> None:
    """Raise BadRequest if a bundle would be too large.

    `sizes` maps file names to their sizes, and `packed` is the compressed total.
    """
    if len(sizes) > MAX_FILES:
        crowded = Counter("/".join(name.split("/")[:-1][:2]) for name in sizes).most_common(1)[0][0]
        limit, culprit, advice = f"{MAX_FILES} files", f"those in {crowded or '.'}", "deploy only the operators' folder"
    elif packed > MAX_BUNDLE or sum(sizes.values()) > MAX_UNPACKED_BYTES:
        limit = f"{MAX_BUNDLE >> 20} MiB compressed, {MAX_UNPACKED_BYTES >> 20} MiB unpacked"
        culprit = max(sizes, key=sizes.__getitem__)
        advice = f"move big files such as {culprit} out of the folder"
    else:
        return
    if APP_FILE in sizes and culprit.endswith(".whl"):
        advice = f"let workers fetch big wheels such as {culprit} from an index, or from an absolute path"
    elif APP_FILE in sizes:
        advice = f"list files such as {culprit} in .gitignore, or name narrower import roots as path in {APP}"
    raise BadRequest(f"the bundle is too large (the limit is {limit}): {advice}")


def _check_name(name: str) -> None:
    if len(name) > 1000 or not name.isprintable() or "\\" in name or {"", ".", ".."} & set(name.split("/")):
        raise BadRequest(f"invalid file name {name[:200]!r}: use a printable, relative path inside the bundle")


def stamped(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the files of a new deployment with the stamp that tells it from those stored under older rules.

    Raises BadRequest if the application's settings are invalid.
    """
    files = {**files, RULES_FILE: STAMP}
    if app_in(files) is None:
        return files
    settings = decoding.decode(files[APP_FILE], type=dict[str, Any])
    return {**files, APP_FILE: msgspec.json.encode(settings | {"defaults": RULES})}


def pack(files: Mapping[str, bytes]) -> bytes:
    """Return a ZIP bundle of the files. Raises BadRequest.

    It records no file times, so packing the same files again on the same machine gives the same bundle.
    """
    with ZipFile(buffer := BytesIO(), "w") as archive:
        for name, content in sorted(files.items()):
            _check_name(name)
            archive.writestr(ZipInfo(name), content, ZIP_DEFLATED)
    check_sizes({name: len(content) for name, content in files.items()}, buffer.tell())
    return buffer.getvalue()


def unpack(bundle: bytes) -> dict[str, bytes]:
    """Return a bundle's files, with names that are safe to join to a directory. Raises BadRequest."""
    try:
        with ZipFile(BytesIO(bundle)) as archive:
            entries = {each.filename: each for each in archive.infolist() if not each.filename.endswith("/")}
            check_sizes({name: each.file_size for name, each in entries.items()})
            for name, each in entries.items():
                _check_name(name)
                if each.compress_type not in (ZIP_STORED, ZIP_DEFLATED):  # others decompress without a bound
                    raise BadZipFile(f"{name} is not compressed with deflate")
                if any(str(parent) in entries for parent in PurePosixPath(name).parents):
                    raise BadZipFile(f"{name} is inside another file")
            return {name: archive.open(each).read(each.file_size) for name, each in entries.items()}
    except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as problem:
        raise BadRequest(f"the bundle is not a valid ZIP archive ({problem}): make it with dida deploy") from None


def names_in(bundle: bytes) -> list[str]:
    """Return the names of a bundle's files without unpacking them, or an empty list if it is not a ZIP archive."""
    try:
        return ZipFile(BytesIO(bundle)).namelist()
    except (BadZipFile, EOFError, RuntimeError, ValueError):
        return []


def app_of(bundle: bytes) -> App | None:
    """Return a bundle's `[app]` settings without unpacking other files, or None if they are missing or unreadable."""
    try:
        with ZipFile(BytesIO(bundle)) as archive:
            if archive.getinfo(APP_FILE).compress_type not in (ZIP_STORED, ZIP_DEFLATED):
                return None
            return decoding.decode(archive.open(APP_FILE).read(MAX_BUNDLE), type=App)
    except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError, KeyError, msgspec.DecodeError):
        return None


def has_requirements(bundle: bytes) -> bool:
    """Return True if a bundle's `[app]` settings name a `requirements` file."""
    app = app_of(bundle)
    return app is not None and bool(app.requirements)


def app_in(files: Mapping[str, bytes]) -> App | None:
    """Return the validated `[app]` settings among a bundle's files, or None if it has none. Raises BadRequest."""
    if APP_FILE not in files:
        return None
    try:
        app = decoding.decode(files[APP_FILE], type=App)
    except msgspec.DecodeError as problem:
        raise BadRequest(f"{APP_FILE} is invalid ({problem}): make the bundle with dida deploy") from None
    if wrong := app.problem():
        raise BadRequest(f"{APP} {wrong[0]}: {wrong[1]}")
    for name in (*app.path, app.requirements):
        if name not in ("", "."):
            _check_name(name)
    return msgspec.structs.replace(app, path=app.path or (".",))
