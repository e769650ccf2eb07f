"""The client of a whole system without connections: which nodes to ask, for what, and what the replies mean.

Each call is a generator. It yields what to do next, an `Ask` or a `Pause`, is sent the reply, or thrown the DidaError
for which there is none, and returns the result. So the three clients differ in their connections only: `dida.connect`
(blocking), `dida.aio` and `dida.client.system_client` (Twisted) drive the same calls.

The calls are in `discovery`, `leader_calls`, `blob_calls`, `run_calls` and `storage_calls`, and each builds on those
before it. Other packages import what they need of them from here.
"""

from dida.client.effects import Ask as Ask
from dida.client.effects import Call as Call
from dida.client.effects import Compute as Compute
from dida.client.effects import UseBlobs as UseBlobs
from dida.client.requests.discovery import FIND as FIND
from dida.client.requests.discovery import GRACE as GRACE
from dida.client.requests.discovery import Nodes as Nodes
from dida.client.requests.leader_calls import ANSWERED as ANSWERED
from dida.client.requests.leader_calls import STANDBY_LOOK as STANDBY_LOOK
from dida.client.requests.run_calls import FOREVER as FOREVER
from dida.client.requests.run_calls import LOOK as LOOK
from dida.client.requests.run_calls import Operator as Operator
from dida.client.requests.run_calls import RunCalls
from dida.client.requests.run_calls import check_options_known as check_options_known
from dida.client.requests.run_calls import check_outside_sql_step as check_outside_sql_step
from dida.client.requests.storage_calls import StorageCalls


class Conversation(RunCalls, StorageCalls):
    """What one client knows of a system, and its calls. What one call has seen, later ones see, in runs and records."""
