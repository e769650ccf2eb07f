"""What a process-creation service (PCS) reports about each node that it has started."""

from __future__ import annotations

from attrs import frozen


@frozen
class NodeEntry:
    """The state of one node, as a row in the PCS's table."""

    id: str
    role: str
    url: str
    pid: int
    state: str
    """`starting` (until the node reports that it is ready), `ready` or `ended`."""
    ended: str = ""
    """How it ended: `exit status 1`, `signal SIGKILL`."""
    asked: bool = False
    """True if the PCS has told the node to exit, as for `stop`, `crash` or a shutdown."""
    line: str = ""
    """The newest line of its output, once it has ended."""
    log: str = ""
    """The file with its output."""
    owner: str = ""
    """The owner whose `own` requests keep the node running, or empty if it has none."""
    paused: bool = False
    replica: int = 0
    """The replica number of a storage node."""
    restarts: int = 0
    """Restarts after failures."""
    failures: int = 0
    """The number of consecutive failures. A failure after a long uptime starts the count again at 1."""
    last_failure: str = ""
    """How the process exited at its last failure. An exit status is followed by the last line of its output.

    A graceful or requested exit clears it.
    """
    restarting: bool = False
    """Whether it has ended and will be restarted."""
    drain: float = 0.0
    """The node's `--drain`: its usual seconds to finish its work when it stops. A worker may take longer."""
