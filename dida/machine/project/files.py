"""The names of a project's own files. Every release must understand what earlier ones have left in `.dida`."""

from __future__ import annotations

from pathlib import Path

CONFIG = "dida.toml"
PROJECT_FILE = "DIDA_PROJECT_CONFIG"
"""The environment variable in which `dida up` gives its nodes the path of `dida.toml`."""
FOLDER = ".dida"
MEMBERSHIP = "cluster"
"""The directory, in `.dida` or beside the profile, with the keys of a machine that has joined a cluster."""


class _Entry:
    """A descriptor that returns the path of one file or directory inside a `StateFolder`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, folder: StateFolder, owner: type) -> Path:
        return folder.path / self._name


class StateFolder:
    """The paths of the files in a `.dida` directory, which need not exist."""

    lock = _Entry("lock")
    """The file that the running supervisor locks. It contains the supervisor's pid."""
    system = _Entry("system.json")
    """The addresses of the running system, from when it is ready until it begins to stop."""
    addresses = _Entry("addresses.json")
    """The addresses of the system for as long as steps may run: from before the nodes start until they have stopped.

    The file remains if the supervisor is killed.
    """
    local_system = _Entry("local.json")
    """The file with the addresses of the system that `dida up --local` runs.

    It exists from before the nodes start until they have stopped. It remains if the supervisor is killed.
    """
    local_data = _Entry("local")
    """The data directory of `dida up --local`."""
    stop_errors = _Entry("stop-errors")
    """A line for each node that failed during the last shutdown."""
    last_data = _Entry("last-data")
    """The path of the most recently used data directory."""
    data = _Entry("data")
    """The data directory of a one-machine project that has never named another."""
    ports = _Entry("ports.json")
    """The ports of a one-machine system's last start, which the next one uses again."""
    workers = _Entry("workers.json")
    """The settings that `dida restart` has given to the running system's workers."""
    unapplied = _Entry("unapplied")
    """A marker file that exists from before the nodes start until the system has answered the tables of `dida.toml`.

    Meanwhile this machine's schedulers hold back the declared schedules, which may have been changed or removed.
    """
    logs = _Entry("logs")
    pcs_lock = _Entry("logs/.pcs.lock")
    """The file that the running PCS (process creation service) locks."""
    up_log = _Entry("up.log")
    """The output of a detached supervisor."""
    script = _Entry("script")
    """A saved copy of the console script that `dida up` has read from a pipe. A pipe can be read only once."""
    environment = _Entry("environment")
    """The environment variables for the systemd unit."""
    blobs = _Entry("blobs")
    """The blob store of a memory-only system."""
    tls = _Entry("tls")
    """The certificates of a system on one machine."""
    membership = _Entry(MEMBERSHIP)
    """The directory with this machine's cluster state and keys, which `dida.machine.cluster` maintains."""
    declared = _Entry(f"{MEMBERSHIP}/declared")
    """The queues and schedules that this machine has last applied to its cluster."""
    formed = _Entry(f"{MEMBERSHIP}/formed")
    """A marker file that exists once this server has stopped waiting for a new cluster's first majority.

    It matters only in a cluster that `dida server` has created.
    """
    joining = _Entry("joining")
    """A marker file that exists while this machine has not finished joining a cluster."""
    left = _Entry("left")
    """A marker file that exists from `dida leave` until the machine next joins a cluster."""
    recovering = _Entry("recovering")
    """A marker file that exists while a recovery is moving directories. It remains if that is interrupted."""
    system_id = _Entry("system-id")
    """The file with the name that identifies a one-machine system in its backups."""
    valid_config = _Entry("valid.toml")
    """The last valid content of `dida.toml`, which backups take while that file is invalid."""
    backup_state = _Entry("backup.json")
    """The outcome of the scheduled backups."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def of_project(cls, root: Path) -> StateFolder:
        """Return the `.dida` directory of the project at `root`."""
        return cls(root / FOLDER)
