"""The verbs of the PCS."""

from __future__ import annotations

from typing import Annotated, ClassVar

from attrs import Factory, frozen
from msgspec import Meta

from dida.base.permissions import Permission
from dida.base.versions import MAX_REPLICA
from dida.protocols.wire.backups import BackupSetup, ExchangeGeneration
from dida.protocols.wire.cluster import CLUSTER
from dida.protocols.wire.messages import NODE, Counter, Milliseconds, Name, Request, Seconds, vocabulary
from dida.protocols.wire.stops import HURRIED as HURRIED
from dida.protocols.wire.tokens import TOKEN_VERBS

STOP_DEADLINE = 40.0
"""Time-out for `stop`, in seconds: nodes finish their current work first."""
END_DEADLINE = 10.0
"""Time-out for a PCS to end a node that has no such work, in seconds."""
STOP_ORDER = (
    (("worker",), END_DEADLINE),
    (("http",), END_DEADLINE),
    (("scheduler",), END_DEADLINE),
    (("storage",), STOP_DEADLINE),
)
"""The roles that are stopped together, each with its time-out."""
ROLES = ("storage", "worker", "scheduler", "http")
"""The roles of the nodes that a PCS starts."""

Replica = Annotated[int, Meta(ge=0, le=MAX_REPLICA)]
Owner = Annotated[str, Meta(max_length=100)]
Url = Annotated[str, Meta(min_length=1, max_length=300)]
Members = Annotated[list[Annotated[str, Meta(max_length=500)]], Meta(max_length=1000)]


@frozen
class NodeEntry:
    """A row of the PCS's table."""

    id: str
    role: str
    url: str
    pid: int
    state: str
    """`starting` (until the node reports that it is ready), `ready` or `ended`."""
    ended: str = ""
    """How it ended: `exit status 1`, `signal SIGKILL`."""
    asked: bool = False
    """Whether a command ended it (stop, crash)."""
    line: str = ""
    """The newest line of its output, once it has ended."""
    log: str = ""
    """The file with its output."""
    owner: str = ""
    """The owner that it ends with; empty: none."""
    paused: bool = False
    replica: int = 0
    """The replica number of a storage node."""
    restarts: int = 0
    """Restarts after failures."""
    failures: int = 0
    """Failures in a row, each soon after a start."""
    last_failure: str = ""
    """How it has ended the last time that it failed, with its last error."""
    restarting: bool = False
    """Whether it has ended and will be restarted."""
    drain: float = 0.0
    """Its `--drain` in seconds, if the PCS is new enough to say so."""


@frozen
class Elsewhere:
    """A node that another PCS has started."""

    id: Name
    role: str
    url: Url
    pcs: Url
    """The address of that PCS."""
    replica: Replica = 0
    """The replica number of a storage node."""


class Start(Request, frozen=True):
    usage: ClassVar[str] = "start ROLE ID URL"
    about: ClassVar[str] = "start storage|worker|scheduler|http: ok PID; {gossip_delay, replica, storage, …}"
    role: str
    id: Name
    url: Url
    gossip_delay: Milliseconds = 0
    replica: Replica = 0
    """The replica number of a storage node; 0: its number in `storage`, or the next one."""
    storage: Members = []
    """`R=ID@URL`, for storage nodes, the scheduler and gateways."""
    worker: Members = []
    """`ID=URL`, for the scheduler."""
    owner: Owner = ""
    """The node ends when no `own` of this owner is open any more; empty: it goes on."""
    fresh: bool = False
    """The node begins with an empty data folder: the one that is there gets another name."""
    options: Members | None = None
    """Further options of the node, in place of --node-option. They hold for later nodes of its role, too."""
    only_this: bool = False
    """True if the `options` do not hold for later nodes."""
    permission: ClassVar[Permission] = Permission.ADMIN


class Nodes(Request, frozen=True):
    usage: ClassVar[str] = "nodes"
    about: ClassVar[str] = "the table of the nodes started here"
    permission: ClassVar[Permission] = Permission.VIEWER


class WatchNodes(Request, frozen=True):
    usage: ClassVar[str] = "watch [NUMBER]"
    about: ClassVar[str] = "the table, once its number differs from NUMBER"
    number: Counter | None = None
    permission: ClassVar[Permission] = Permission.VIEWER


class CrashNode(Request, frozen=True):
    usage: ClassVar[str] = "crash [ID]"
    about: ClassVar[str] = "kill that node at once (SIGKILL); without ID: this process"
    id: Name | None = None
    permission: ClassVar[Permission] = Permission.ADMIN


class Stop(Request, frozen=True):
    usage: ClassVar[str] = "stop [ID]"
    about: ClassVar[str] = "stop that node gracefully (SIGTERM); without ID: all nodes started here; {within: seconds}"
    id: Name | None = None
    within: Seconds | None = None
    """Seconds until a second signal ends the node at once; None: its `--drain` holds."""
    forget: bool = False
    """The node is not needed any more, so it does not count as dead."""
    back_within: Seconds | None = None
    """The stop is part of a restart, which may take this long once the process has ended."""
    replaced_within: Seconds | None = None
    """The same for a storage node or a scheduler. An earlier release would take any restarting node for a worker."""
    deadline: Seconds = STOP_DEADLINE
    permission: ClassVar[Permission] = Permission.ADMIN


class Shutdown(Request, frozen=True):
    usage: ClassVar[str] = "shutdown"
    about: ClassVar[str] = "stop all nodes for good, workers first; replies with the progress at the end or deadline"
    seen: Counter = 0
    """The number of lines that earlier replies have brought."""
    hurry: bool = False
    """Workers wait only for the steps that cannot run again."""
    force: Members = []
    """With `hurry`, the workers that end at once."""
    permission: ClassVar[Permission] = Permission.ADMIN


@frozen
class StopProgress:
    """The object of a `shutdown` reply."""

    done: bool = False
    draining: list[str] = Factory(list)
    """The workers that have not ended yet."""
    waiting: list[str] = Factory(list)
    """Those of them that have awaited steps."""
    lines: list[str] = Factory(list)
    """What to tell the user."""
    errors: list[str] = Factory(list)


class Pause(Request, frozen=True):
    usage: ClassVar[str] = "pause ID"
    about: ClassVar[str] = "stop that node's process (SIGSTOP) until resume"
    id: Name
    permission: ClassVar[Permission] = Permission.ADMIN


class Resume(Request, frozen=True):
    usage: ClassVar[str] = "resume ID"
    about: ClassVar[str] = "continue a paused node (SIGCONT)"
    id: Name
    permission: ClassVar[Permission] = Permission.ADMIN


class Own(Request, frozen=True):
    usage: ClassVar[str] = "own OWNER"
    about: ClassVar[str] = "keep the nodes of OWNER running until the reply, or the end of the connection"
    held: ClassVar[bool] = True
    owner: Annotated[str, Meta(min_length=1, max_length=100)]
    permission: ClassVar[Permission] = Permission.ADMIN


class Know(Request, frozen=True):
    usage: ClassVar[str] = "know"
    about: ClassVar[str] = "what OWNER has started at other PCSs: {owner, nodes}"
    owner: Annotated[str, Meta(min_length=1, max_length=100)]
    nodes: Annotated[list[Elsewhere], Meta(max_length=1000)] = []
    permission: ClassVar[Permission] = Permission.ADMIN


class Output(Request, frozen=True):
    usage: ClassVar[str] = "output ID [LINES]"
    about: ClassVar[str] = "the newest lines of a node's output"
    id: Name
    lines: Annotated[int, Meta(ge=1, le=1000)] = 20
    permission: ClassVar[Permission] = Permission.VIEWER


class Tell(Request, frozen=True):
    usage: ClassVar[str] = "tell ID LINE"
    about: ClassVar[str] = 'relay a request to a node, as in: tell s1 status, tell s1 "home 13"'
    id: Name
    line: str
    permission: ClassVar[Permission] = Permission.ADMIN


OF_PROJECT = (BackupSetup, ExchangeGeneration)
"""The verbs that need the project of `dida up`."""
PCS = vocabulary(
    *NODE,
    Start,
    Nodes,
    WatchNodes,
    CrashNode,
    Stop,
    Shutdown,
    Pause,
    Resume,
    Own,
    Know,
    Output,
    Tell,
    *CLUSTER,
    *TOKEN_VERBS,
    *OF_PROJECT,
)
"""The verbs of a PCS; `crash` takes a node's id here."""
