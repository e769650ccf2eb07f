"""Gets podman, and the files of a stand-in for the base image, on a machine that has neither an engine nor a registry.

They come from conda-forge, Debian and PyPI. The stand-in has the wheels that the Dockerfiles install, and an init, so
that its builds need no network.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

from tools.containers.engine import run

ENGINE_PACKAGES = ("podman", "docker-compose", "aardvark-dns")
DEBIAN_PACKAGES = ("base-files", "base-passwd", "dash", "bash", "coreutils", "passwd", "login", "tini")
PIP_SETTINGS = "[global]\nno-index = true\nfind-links = /wheels\n"


def _create_environment(prefix: Path, *words: str) -> None:
    run("micromamba", "create", "-q", "-y", "-p", prefix, "--override-channels", "-c", "conda-forge", *words)


def get_engine(prefix: Path) -> None:
    """Install podman and Compose into a directory, unless they are there."""
    if not (prefix / "bin/docker-compose").exists():
        _create_environment(prefix, *ENGINE_PACKAGES)


def get_base_files(root: Path, locks: Iterable[Path]) -> None:
    """Create the files of the stand-in base image, with the wheels of these lock files and of Celery."""
    if not (root / "etc/pip.conf").exists():
        shutil.rmtree(root, ignore_errors=True)
        _create_environment(
            root / "usr/local", "--always-copy", "--relocate-prefix", "/usr/local", "python=3.13", "pip"
        )
        _unpack_debian(root)
        (root / "etc/pip.conf").write_text(PIP_SETTINGS)

    download = (root / "usr/local/bin/python", "-m", "pip", "download", "-q", "--only-binary", ":all:")
    for wanted in (*(("-r", lock) for lock in locks), ("celery",)):
        run(*download, "-d", root / "wheels", *wanted)


def _unpack_debian(root: Path) -> None:
    apt = root.with_name("apt")
    for name in ("lists", "archives"):
        (apt / name / "partial").mkdir(parents=True, exist_ok=True)
    settings = ("Dir::State::status=/dev/null", f"Dir::State::lists={apt}/lists", f"Dir::Cache={apt}")
    apt_get = ("apt-get", "-q", *(f"-o{each}" for each in settings))
    run(*apt_get, "update")
    run(*apt_get, "install", "-y", "--download-only", "--no-install-recommends", *DEBIAN_PACKAGES)

    for name in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / name).mkdir(exist_ok=True)
        (root / name).symlink_to(f"usr/{name}")
    unpack = 'dpkg-deb --fsys-tarfile "$1" | tar -x --keep-directory-symlink -C "$2"'
    for package in (apt / "archives").glob("*.deb"):
        run("bash", "-o", "pipefail", "-c", unpack, "unpack", package, root)
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    shutil.rmtree(apt)
