"""`dida service`: prints a systemd unit that runs `dida up` in this directory."""

from __future__ import annotations

import getpass
import os
import sys
from pathlib import Path

import click

from dida.cli.down import STOP_TIMEOUT
from dida.cli.output import warn
from dida.client.locate import FOLDER, of_cluster
from dida.client.project import CONFIG
from dida.errors import UserError, shown

UNIT = """\
[Unit]
Description=DIDA in {directory}
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
User={user}
WorkingDirectory={directory}
ExecStart={python} -m dida.cli.main up
Environment={path}
# dida up stops the nodes in order, and then exits with 130.
KillMode=mixed
TimeoutStopSec={stop:g}
SuccessExitStatus=130
Restart=on-failure
RestartSec=5
# 5: this machine has been removed from its cluster.
RestartPreventExitStatus=5
# A node or a runner that runs out of memory is restarted alone.
OOMPolicy=continue
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""


@click.command()
def service() -> None:
    """Print a systemd unit that runs dida up in this directory.

    \b
    To install it:
      dida service | sudo tee /etc/systemd/system/dida.service
      dida down
      sudo systemctl enable --now dida
    """
    here = Path.cwd()
    if not (here / CONFIG).is_file() and not (here / FOLDER).is_dir():
        raise UserError(f"there is no {CONFIG} here: run dida init or dida join first")
    if not str(here).isprintable() or str(here) != str(here).rstrip("\\ "):
        raise UserError(f"a unit cannot name the directory {shown(str(here))}: rename it")
    if of_cluster(here) is None and not _has_data(here):
        warn(f"this system is memory-only, so each restart loses its records: set data in {CONFIG}")
    path = os.pathsep.join(dict.fromkeys([os.path.dirname(sys.executable), "/usr/local/bin", "/usr/bin", "/bin"]))
    unit = UNIT.format(
        directory=str(here).replace("%", "%%"),
        user=getpass.getuser(),
        python=_quoted(sys.executable),
        path=_quoted(f"PATH={path}"),
        stop=STOP_TIMEOUT,
    )
    click.echo(unit, nl=False)


def _has_data(directory: Path) -> bool:
    from dida.client.project import Project, load

    project = load(directory / CONFIG, Project)
    return bool(project.data or project.cluster)


def _quoted(word: str) -> str:
    """Return a word as systemd reads it in a command line or an assignment."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"' if escaped != word or " " in word or "'" in word else word
