"""The list of the verbs between storage nodes."""

from dida.protocols.replication.commit import FenceRun, Forward, Prepare, Release
from dida.protocols.replication.gossip import Fetch, Gossip
from dida.protocols.replication.pings import Heartbeat, Suspect
from dida.protocols.replication.views import Flush, Install, Join, Level, Load, Stop

PEER = (
    *(Gossip, Fetch, Prepare, Release, Forward, FenceRun),
    *(Heartbeat, Suspect, Stop, Join, Load, Flush, Level, Install),
)
"""The request types between storage nodes. Add a new one at the end: the simulator picks failpoints by index."""
