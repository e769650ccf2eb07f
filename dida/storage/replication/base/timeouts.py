"""The delays of failure detection, as multiples of the ping timeout. They must stay in this ascending order.

The ping interval is at most half of the timeout. `UNREACHED_TIMEOUTS` in `links.reach` belongs between the timeout
itself and `UNCONFIRMED_TIMEOUTS`.
"""

WITNESS_TIMEOUTS = 0.25
"""How long a second member must hear nothing from a suspected member to confirm the failure.

This applies in a large group. The time counts from when the second member is first asked.
"""
DOUBT_TIMEOUTS = 0.5
"""How long a member of a large group may be silent before the others are asked about it.

This leaves them time to confirm the silence within the ping timeout.
"""
LEASE_TIMEOUTS = 0.8
"""The length of a lease. It outlasts a ping interval, but expires before a silent member can be removed."""
UNCONFIRMED_TIMEOUTS = 4
"""How long a member may be silent towards this node before it is removed, even if others still hear it.

Two members that cannot hear each other adjust this time by a few ping intervals, so that one of them acts first.
"""
SUCCESSION_TIMEOUTS = 7
"""How long a large group waits for a successor to replace its central member, which is shutting down.

The central member, or *hub*, exchanges heartbeats with all the others. The wait is also long enough to remove a silent
member.
"""
