"""The check that broken links lose nothing that was committed while only one view served.

Under `available`, two sides may both take updates, and one of them then loses its own. That does not excuse the loss of
a commit from a time when every node was either in one view, or knew that a link kept it out of that view.
"""

from __future__ import annotations

from collections.abc import Collection

from tools.sweeps.simulator.history import Shown
from tools.sweeps.simulator.network import Cluster


def has_one_view(cluster: Cluster) -> bool:
    """Return True if all nodes are running and share one view.

    A node may be outside that view if it knows that a broken link excludes it.
    """
    views = set()
    for node in cluster.nodes.values():
        if node.replica is None:
            return False
        if not node.replica.context.is_kept_out(cluster.time(node)):
            views.add(node.replica.context.view_name)
    return len(views) == 1 and "" not in views


class UndisputedCommits:
    """The commits of one group that were acknowledged while it had only one view."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._losses_before: dict[Shown, int] = {}
        """For each commit, the value of `_state_losses` when it was acknowledged."""

    def on_acknowledged(self, commit: Shown) -> None:
        if has_one_view(self._cluster):
            self._losses_before[commit] = self._state_losses()

    def judge(self, lost: Collection[Shown]) -> list[str]:
        """Return an error message for each recorded commit that is in `lost`.

        A commit is exempt if a node has lost its state since the commit. That node may have started a separate group.
        """
        losses = self._state_losses()
        wrong = (commit for commit, before in self._losses_before.items() if commit in lost and before == losses)
        return [f"committed while only one view served, and gone: {commit}" for commit in wrong]

    def _state_losses(self) -> int:
        """Count the disks that were lost or, without disks, the processes that were started."""
        return sum(node.disks if self._cluster.disks else node.epoch for node in self._cluster.nodes.values())
