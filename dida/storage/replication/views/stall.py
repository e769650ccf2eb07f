"""Decides when a storage node leaves a view (membership) that lacks the quorum to be changed, under `majority`.

Nodes in different views, or in a view and outside it, cannot vote together. Once all of them are outside, they compare
what their disks have, and may find a quorum that way. Stepping down is as safe as a restart.
"""

from __future__ import annotations

from math import inf

from dida.storage.replication.base.context import ReplicaContext


class Stall:
    """Tracks how long the current view has lacked a quorum (a stall). Each view begins without a stall."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._since = inf
        self._outsider_met = -inf
        """When this node last got a JOIN, or a reply from a node that is not in its view."""
        self.lacking: tuple[str, ...] = ()
        """The ids of the silent members without which the view cannot be changed."""

    def on_pause(self, seconds: float) -> None:
        """Exclude from the stall's duration the seconds for which this process was paused."""
        self._since += seconds

    def on_outsider(self, now: float) -> None:
        """Note a sign of life from a node outside the view."""
        self._outsider_met = now

    def review(self, lacking: tuple[str, ...], now: float) -> None:
        """Note which members the view lacks now, and log the beginning of a stall."""
        if not lacking:
            self._since = inf
        elif not self.lacking:
            self._since = now
            remedy = " (if their data is gone for good, see dida recover)" if self._context.servers is not None else ""
            self._context.note(f"waits for {', '.join(lacking)}: too few members answer{remedy}")
        self.lacking = lacking

    def must_step_down(self, now: float) -> bool:
        """Return True if this node should leave its stalled view, to seek a quorum with nodes outside it.

        The stall must have lasted for `reply_time`, and an outside node must have been heard since it began. A node
        that has no disk or is shutting down never steps down.
        """
        context = self._context
        is_due = now - self._since >= context.reply_time and self._outsider_met >= self._since
        return is_due and context.disk is not None and not context.leaves  # without a disk it would lose its state

    def end(self) -> None:
        """Forget the stall, because this node has left the stalled view."""
        self.lacking = ()
        self._since = inf
