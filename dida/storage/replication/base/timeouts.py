"""The delays of failure detection as multiples of the ping timeout, in the order that they must keep.

The ping interval is at most half of the timeout. `UNREACHED_TIMEOUTS` in `links.reach` belongs between the timeout
itself and `UNCONFIRMED_TIMEOUTS`.
"""

WITNESS_TIMEOUTS = 0.25
"""The silence with which a witness in a large view confirms a suspicion. It counts from the first question."""
DOUBT_TIMEOUTS = 0.5
"""The silence after which witnesses in a large view are asked. They must be able to confirm it within the timeout."""
LEASE_TIMEOUTS = 0.8
"""The length of a lease. It outlasts an interval, and ends before the timeout, after which a member can be removed."""
UNCONFIRMED_TIMEOUTS = 4
"""The silence after which a member is removed although others hear it. Rivals shift it by a few intervals."""
SUCCESSION_TIMEOUTS = 7
"""The time that the next in line gets to replace a stopping hub. That suffices to remove a silent member too."""
