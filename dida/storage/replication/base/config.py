"""The configuration of a replica."""

from __future__ import annotations

from attrs import frozen

from dida.storage.replication.base.timeouts import LEASE_TIMEOUTS


@frozen(kw_only=True)
class Config:
    """The options of a storage node that its replica needs. Times in seconds, sizes in bytes."""

    cluster: str = "dida"
    gossip_delay: float = 0.0
    replication_factor: int | None = None
    """The number of replicas in each group, or None if all replicas form one group.

    The last group also takes the replicas that are left over.
    """
    max_versions: int = 10
    write_concern: int = 0
    """How many members hold a plain write before its reply. With 0, `ReplicaContext.least_holders` decides."""
    majority: bool = False
    ping_interval: float = 0.5
    ping_timeout: float = 2.0
    all_to_all: int = 16
    """The largest group size at which all members exchange heartbeats with each other.

    In a larger group, each normally does so only with the lowest-numbered member.
    """
    start_deadline: float = 30.0
    begin: bool = False
    """True if a node with a disk may start its group without the nodes that are still missing.

    It waits for them until `start_deadline`. This is risky, because a missing node may have the group's data.
    """
    damaged: bool = False
    """True if the node's data folder was created to replace a damaged one.

    The group therefore had data before, so this node does not start a new, empty group.
    """
    older_deadline: float = 600.0
    """How long nodes with outdated data wait for the members that have newer data, in `available` mode.

    Those members kept running without them. After the wait, the nodes may start a group with their own data. A node
    that was excluded by a broken link first waits, with no deadline, until such a member returns.

    In either mode, a node with a disk also waits this long before it starts a group from a snapshot whose sender is
    gone. With `begin`, it waits for `start_deadline` instead.
    """
    day: float = 0.0
    """The Unix time at which the node's clock read 0."""
    session_ttl: float = 3600.0
    max_log: int = 100_000
    """The limit on log records that not all members have confirmed.

    At this limit, plain writes are refused. Conditional updates and commits are not.
    """
    max_log_bytes: int = 2**28
    """The approximate size limit for log records that not all members have confirmed.

    At this limit, plain writes are refused. Conditional updates and commits are not.
    """
    max_waiting: int = 10_000
    max_memory: int | None = None
    """The node's memory limit, beyond which writes that need more are refused. None means no limit.

    The scheduler's own data may exceed it somewhat, and updates from other members are not limited.
    """
    own_memory: int = 0
    """The memory that the node uses apart from its data. It counts towards `max_memory`."""

    @property
    def lease(self) -> float:
        """The length of a lease in seconds: how long a heartbeat's reply lets this node serve clients.

        It counts from when the heartbeat was sent.
        """
        return LEASE_TIMEOUTS * self.ping_timeout

    @property
    def call_timeout(self) -> float:
        """Time-out for the reply of a peer, in seconds."""
        return self.ping_timeout
