"""Finds the system of a client that names none: by the environment, the project's `.dida` directory, or the profile."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta, Struct

from dida import decoding
from dida.addresses import entry_address
from dida.errors import UserError
from dida.project.config import CONFIG, NonEmpty, Project, load
from dida.security.client import TLS

FOLDER = ".dida"
STATE = "system.json"
MEMBERSHIP = "cluster"
"""The directory, in `.dida` or beside the profile, with the keys of a machine that has joined a cluster."""
PROFILE = Path("~/.config/dida/profile.toml")


class SystemState(Struct, frozen=True, omit_defaults=True):
    """The content of `system.json`. The file outlives a system that was killed."""

    urls: list[str]
    pid: int = 0
    http: str = ""
    tls: str = ""
    project: str = ""
    """The directory that the system's nodes report in `status`."""
    memory_only: bool | None = None
    """None if an earlier release wrote the file."""
    pcs: str = ""
    """The address of the PCS that `dida up` drives; empty if a puppetmaster has started the nodes."""
    flags: dict[str, Any] = {}
    """Those of `dida up`."""
    fixed: dict[str, Any] = {}
    """The settings that cannot change while the system runs."""


class Profile(Struct, frozen=True):
    """The settings in `~/.config/dida/profile.toml`."""

    url: NonEmpty | Annotated[list[NonEmpty], Meta(min_length=1)] | None = None
    tls: NonEmpty | None = None


class Location(Struct, frozen=True):
    """Where a system is, and the certificate to show there."""

    urls: list[str]
    tls: str = ""


def read_state(folder: Path) -> SystemState | None:
    """Return the recorded system, if any. Raises UserError if the file is damaged."""
    try:
        return decoding.decode((folder / STATE).read_bytes(), type=SystemState)
    except FileNotFoundError:
        return None
    except ValueError:
        raise UserError(f"{folder / STATE} is damaged: give --url, or end the system with dida down") from None


def project_root(start: Path) -> Path | None:
    """Return the nearest directory, from `start` upwards, that has a `dida.toml` or a `.dida`."""
    places = (start, *start.parents)
    return next((each for each in places if os.path.isdir(each / FOLDER) or os.path.isfile(each / CONFIG)), None)


def of_cluster(root: Path | None) -> Location | None:
    """Return the cluster that a project's directory has joined, with this machine's own nodes first."""
    if root is None or not os.path.isdir(path := root / FOLDER / MEMBERSHIP):
        return None
    from dida.cluster.folder import MachineFolder

    if (machine := (folder := MachineFolder(path)).read()) is None:
        return None
    return Location(machine.entry_points(), str(folder.certificate(machine.client_id)))


def of_profile(path: Path) -> Location | None:
    """Return the system that a profile names."""
    if not os.path.isfile(path) or not (profile := load(path, Profile)).url:
        return None
    urls = [profile.url] if isinstance(profile.url, str) else profile.url
    if not profile.tls:
        return Location(urls)
    certificate = path.parent / os.path.expanduser(profile.tls)
    if certificate.parent == path.parent / MEMBERSHIP:
        urls = _with_current_servers(urls, certificate.parent)
    return Location(urls, str(certificate))


def _with_current_servers(urls: list[str], membership: Path) -> list[str]:
    """Apply the changes to the list of servers that a client has learned since its profile was written."""
    from dida.cluster.folder import MachineFolder

    machine = MachineFolder(membership).read()
    if machine is None or not machine.settings.numbered:
        return urls
    own = [url for url in urls if entry_address(url).host not in machine.settings.numbered]
    return [*own, *machine.entry_points()]


def certificate_for(urls: Sequence[str], root: Path | None, profile: Path) -> str:
    """Return the certificate that `dida join` has saved for the cluster at these URLs; empty if there is none."""
    wanted = set(map(entry_address, urls))
    for location in filter(None, (of_cluster(root), of_profile(profile))):
        if wanted & set(map(entry_address, location.urls)):
            return location.tls
    return ""


def preferred(certificate: str) -> str:
    """Return what a client uses for TLS: DIDA_TLS, unless that is only the directory of its saved certificate."""
    given = os.environ.get(TLS, "")
    is_its_folder = given == os.path.dirname(certificate) and not os.environ.get("DIDA_TOKEN")
    return certificate if not given or is_its_folder else given


def locate(urls: Sequence[str], tls: str | None, start: Path | None = None) -> Location:
    """Complete what `connect` was given. Its URLs are empty if no system is known. `start`: a project's directory."""
    given = list(urls or filter(None, [os.environ.get("DIDA_URL")]))
    if given and (tls or os.environ.get(TLS)) and start is None:
        return Location(given, tls or "")
    try:
        root = project_root(start or Path.cwd())
    except FileNotFoundError:  # the working directory was removed
        root = None
    profile = Path(os.path.expanduser(PROFILE))
    if given:
        return Location(given, tls or preferred(certificate_for(given, root, profile)))
    found = of_cluster(root)
    if found is None and root is not None and (state := read_state(root / FOLDER)) is not None:
        found = Location(state.urls, state.tls)
    elif found is None and (root is None or load(root / CONFIG, Project).cluster):
        found = of_profile(profile)  # a project whose own system is down must not reach another one
    return Location(found.urls, tls or preferred(found.tls)) if found else Location([], tls or "")
