"""The calls that deploy code, for every client."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

import msgspec
from msgspec.structs import replace

from dida.client.conversation import Call, Conversation
from dida.client.driver import driven
from dida.client.project import CONFIG, Project, load, located, resolved
from dida.client.results import DeploymentInfo
from dida.errors import BadRequest
from dida.wire.app import APP_FILE, App
from dida.wire.deployments import DEPLOY_TIMEOUT, Deploy, ListDeployments, Upload


def _files(folder: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    """Yield the files to ship. `above` are the real paths of the folder and its parents, from the root down."""
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.name == "__pycache__" or not path.exists():
            continue
        real = path.resolve()
        if not real.is_relative_to(above[0]):  # workers do not follow such links either
            continue
        if path.is_file():
            yield path
        elif path.is_dir() and real not in above and not _is_environment(path):
            yield from _files(path, (*above, real))


def _is_environment(folder: Path) -> bool:
    return (folder / "pyvenv.cfg").exists() or (folder / "conda-meta").exists()


def _read(root: Path, folders: Iterable[Path]) -> dict[str, bytes]:
    """Return the files to ship from some folders, by their names within `root`. Raises BadRequest."""
    from dida.wire import bundles  # zipfile is slow to import

    try:
        found = islice((path for each in folders for path in _files(each, (each.resolve(),))), bundles.MAX_FILES + 1)
        paths = {path.relative_to(root).as_posix(): path for path in found}
        bundles.check_sizes({name: path.stat().st_size for name, path in paths.items()})
        return {name: path.read_bytes() for name, path in paths.items()}
    except OSError as problem:
        raise BadRequest(f"cannot read {problem.filename}: {(problem.strerror or '').lower()}") from None


def app_files(directory: Path, app: App) -> dict[str, bytes]:
    """Return the files of an application's bundle. Raises BadRequest."""
    return _read(directory, (directory / root for root in app.path)) | {APP_FILE: msgspec.json.encode(app)}


def bundle_of(root: Path) -> bytes:
    """Return the bundle of a project with an `[app]`, or of any other folder. Raises BadRequest."""
    from dida.wire import bundles

    app = load(root / CONFIG, Project).app if os.path.isfile(root / CONFIG) else None
    return bundles.pack(app_files(root, resolved(app, root, str(root / CONFIG))) if app else _read(root, [root]))


def change(talk: Conversation, request: Deploy) -> Call[DeploymentInfo]:
    """Change which version is current, and return that."""
    slow = request.action == "set"
    reply = yield from talk.ask_leader(replace(request, deadline=DEPLOY_TIMEOUT) if slow else request, slow)
    return DeploymentInfo(reply.object)


def listing(talk: Conversation) -> Call[list[DeploymentInfo]]:
    """Return the stored versions, newest first."""
    reply = yield from talk.ask_leader(ListDeployments())
    return [DeploymentInfo(each) for each in reply.object["deployments"]]


class CodeDeployment:
    """Part of every client. Changes need the admin role; without TLS they work over loopback only."""

    _talk: Conversation

    @driven
    def deploy(self, folder: str | os.PathLike[str]) -> Call[DeploymentInfo]:
        """Make a folder's code current on all workers. Raises `BadRequest` if it is broken or too large."""
        from dida.wire import bundles

        version = bundles.version_of(bundle := bundle_of(Path(folder)))
        for index, part in enumerate(bundles.parts_of(bundle)):
            yield from self._talk.ask_leader(Upload(version, index, b64encode(part).decode()))
        try:
            return (yield from change(self._talk, Deploy("set", version)))
        except BadRequest as problem:
            raise BadRequest(located(" ".join(problem.words), os.path.join(folder, CONFIG))) from None

    @driven
    def deployments(self) -> Call[list[DeploymentInfo]]:
        """Return the stored versions of the code, newest first."""
        return listing(self._talk)

    @driven
    def rollback(self) -> Call[DeploymentInfo]:
        """Make the previous version current, and return it. Raises `BadRequest` if there is none."""
        return change(self._talk, Deploy("rollback"))

    @driven
    def clear_deployment(self) -> Call[DeploymentInfo]:
        """Return to the workers' own folders and hot reload."""
        return change(self._talk, Deploy("clear"))
