"""The delays of failure detection, as multiples of the ping timeout. They must stay in this ascending order.

The ping interval is at most half of the timeout. `UNREACHED_TIMEOUTS` in `links.reach` belongs between the timeout
itself and `UNCONFIRMED_TIMEOUTS`.
"""

WITNESS_TIMEOUTS = 0.25
"""In a large group, how long a member that is asked about a suspect must hear nothing from it to confirm the suspicion.

It counts from the first question.
"""
DOUBT_TIMEOUTS = 0.5
"""How long a member of a large group may be silent before others are asked about it. They need time to confirm the
silence within the ping timeout."""
LEASE_TIMEOUTS = 0.8
"""The length of a lease. It outlasts a ping interval, but expires before a silent member can be removed."""
UNCONFIRMED_TIMEOUTS = 4
"""How long a member may be silent before it is removed although others still hear it.

Two members that miss each other shift this by a few ping intervals, so that one acts first.
"""
SUCCESSION_TIMEOUTS = 7
"""How long a large group's next member gets to take over from a hub that is shutting down.

The hub is the member with which all others exchange heartbeats. This is long enough to remove a silent member too.
"""
