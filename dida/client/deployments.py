"""The calls that deploy code, for every client."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from dida.client.conversation import Call, Conversation
from dida.client.driver import driven
from dida.client.results import DeploymentInfo
from dida.errors import BadRequest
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


def bundle_of(root: Path) -> bytes:
    """Return the bundle of a folder. Raises BadRequest."""
    from dida.wire import bundles  # zipfile is slow to import

    try:
        found = islice(_files(root, (root.resolve(),)), bundles.MAX_FILES + 1)
        paths = {path.relative_to(root).as_posix(): path for path in found}
        bundles.check_sizes({name: path.stat().st_size for name, path in paths.items()})
        return bundles.pack({name: path.read_bytes() for name, path in paths.items()})
    except OSError as problem:
        raise BadRequest(f"cannot read {problem.filename}: {(problem.strerror or '').lower()}") from None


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
        return (yield from change(self._talk, Deploy("set", version)))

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
