"""The delays of failure detection, as multiples of the ping timeout. They must stay in this ascending order.

The ping interval is at most half of the timeout. `UNREACHED_TIMEOUTS` in `links.reach` belongs between the timeout
itself and `UNCONFIRMED_TIMEOUTS`.
"""

WITNESS_TIMEOUTS = 0.25
"""In a large group, how long a second member must hear nothing from a suspect to confirm its failure.

The time counts from when that member is first asked about the suspect.
"""
DOUBT_TIMEOUTS = 0.5
"""How long a member of a large group may be silent before the others are asked about it.

This leaves them time to confirm the silence within the ping timeout.
"""
LEASE_TIMEOUTS = 0.8
"""The length of a lease. It outlasts a ping interval, but expires before a silent member can be removed."""
UNCONFIRMED_TIMEOUTS = 4
"""How long a member may be silent before it is removed, even though other members still hear it.

If two members cannot hear each other, they shift this time by a few ping intervals, so that one acts first.
"""
SUCCESSION_TIMEOUTS = 7
"""How long the next member in line gets to take over from a hub that is shutting down.

In a large group, the hub is the member with which all others exchange heartbeats. The time also suffices to remove a
silent member.
"""
