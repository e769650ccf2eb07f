"""Names the build of a worker's image: `DIDA_BUILD`, or else a hash of the code.

The hash must be equal for all copies of an image. So it leaves out absolute paths, times, the environment, mounted
volumes, and all files but Python sources, since an application may write others while it runs.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path

from dida.errors import UserError
from dida.protocols.wire.app import App
from dida.worker.server.own_app import AppOrigin

MAX_BUILD_ID_LENGTH = 200
HASH_LENGTH = 12


def build_of(origin: AppOrigin, variables: Mapping[str, str]) -> str:
    """Return an application's build id: `DIDA_BUILD` if it is set, or else a hash of the code. Raises UserError."""
    given = variables.get("DIDA_BUILD", "").strip()
    if len(given) > MAX_BUILD_ID_LENGTH or not given.isprintable():
        raise UserError(
            f"DIDA_BUILD must be one line of at most {MAX_BUILD_ID_LENGTH} characters: use a tag or a commit"
        )
    if given:
        return given
    roots = [os.path.normpath(os.path.join(origin.directory, root)) for root in origin.app.path]
    return _hash([*filter(None, [origin.config]), *roots, *_named_packages(origin.app, roots)])


def _hash(places: list[str]) -> str:
    installed = {path.name for entry in sys.path for path in Path(entry).glob("*.dist-info")}
    digest = hashlib.sha256(ascii(sorted(installed)).encode())
    for place in places:
        for path in _sources(place):
            with suppress(OSError):  # a file that cannot be read cannot be imported either
                content = hashlib.sha256(Path(path).read_bytes()).digest()
                digest.update(os.fsencode(os.path.relpath(path, place)) + b"\0" + content)
    return digest.hexdigest()[:HASH_LENGTH]


def _named_packages(app: App, roots: list[str]) -> Iterator[str]:
    """Yield the paths of the top-level packages that the `[app]` settings refer to.

    A package may be installed outside the application's source directories, `roots`.
    """
    labelled = [module for modules in app.labels.values() for module in modules]
    named = filter(None, (*app.modules, *labelled, *app.adapters().values(), app.setup))
    for name in sorted({each.partition(":")[0].partition(".")[0] for each in named}):
        if spec := PathFinder.find_spec(name, [*roots, *sys.path]):
            paths = spec.submodule_search_locations or filter(None, [spec.origin])
            yield from dict.fromkeys(map(os.path.realpath, paths))


def _sources(place: str) -> Iterator[str]:
    """Yield a file itself, or the Python files under a directory in a fixed order."""
    if os.path.isfile(place):
        yield place
    for directory, folders, files in os.walk(place):
        folders[:] = sorted(name for name in folders if _may_be_package(Path(directory, name)))
        paths = (os.path.join(directory, name) for name in sorted(files) if name.endswith(".py"))
        yield from filter(os.path.isfile, paths)


def _may_be_package(folder: Path) -> bool:
    if not folder.name.isidentifier() or folder.name == "node_modules" or os.path.ismount(folder):
        return False
    return not any(os.path.exists(folder / marker) for marker in ("pyvenv.cfg", "conda-meta"))
