"""Decides which copy of the records is kept when a stopped system goes on with fewer storage nodes.

The newest view on any disk names the nodes that served last. One of them must have every update that the others have.
Views of different lineages cannot be compared, so the lineage of the remaining nodes counts: they may have been
restored from a backup on purpose. `dida.storage.disk.shrinking` reads the facts and carries out the plan.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from attrs import Factory, frozen

from dida.base.timestamps import Timestamp, covers, merged
from dida.protocols.replication.views import View

ONLY_GROUP = "1 of 1"
UNCLEAN = "the last system here did not stop cleanly, so its nodes' records may differ"


@frozen
class Copy:
    """The facts about one storage node's data directory."""

    name: str
    view: View | None = None
    """The node's last view, if it was in one."""
    updates: Timestamp = Factory(dict)
    """The node's log position, as a vector timestamp: its number of updates from each source in its last view."""
    earlier_updates: Timestamp = Factory(dict)
    has_left: bool = False
    """True if the group continued without this node, because the node had shut down or a link was broken."""
    group: str = ONLY_GROUP
    is_readable: bool = True
    prepared: frozenset[object] = frozenset()
    """The names of the commits that the node has prepared without knowing their outcome."""

    @property
    def lineage(self) -> str | None:
        return self.view.lineage if self.view else None


@frozen
class Plan:
    """The changes to make to the data directories. By default there are none."""

    set_aside: tuple[str, ...] = ()
    source: str = ""
    """The name of the copy from which the first storage node begins a new group, or empty if none is needed."""


@frozen
class Refusal:
    """The reason why a start is refused: updates could be lost."""

    reason: str
    advice: str = ""
    """Advice for the user. It is empty if the remedy is simply to start and stop all nodes once more."""


def plan_shrinking(copies: Sequence[Copy], staying: Collection[str], groups: int, is_clean: bool) -> Plan | Refusal:
    """Plan a start with only the `staying` nodes, in `groups` groups. `is_clean` is True if the last stop was clean."""
    current = _current(copies, staying)
    if any(each.group != ONLY_GROUP for each in current):
        return _plan_groups(copies, staying, groups, is_clean)
    if _can_resume(current, staying):
        return Plan(tuple(each.name for each in current if each.name not in staying)) if is_clean else Plan()
    if not current and all(each.is_readable for each in copies):
        return Plan()
    source = _freshest(current, copies, is_clean)
    if isinstance(source, Refusal):
        return source
    return Plan(tuple(each.name for each in copies if each in current or each.name in staying), source.name)


def plan_founding(copies: Sequence[Copy], first: str) -> Plan | Refusal:
    """Plan how the node `first` begins a cluster with the records of a system that has stopped cleanly."""
    for each in copies:
        if each.group != ONLY_GROUP:
            return _partial(each)
    names = tuple(each.name for each in copies)
    if len(copies) == 1 or all(each.is_readable and each.view is None for each in copies):
        return Plan(names, names[0])
    source = _freshest(_current(copies, [first]), copies)
    return source if isinstance(source, Refusal) else Plan(names, source.name)


def _plan_groups(copies: Sequence[Copy], staying: Collection[str], groups: int, is_clean: bool) -> Plan | Refusal:
    """Plan the start of a system with several groups, and refuse unless each group keeps a node with all its updates.

    Records never move between groups.
    """
    for group in sorted({each.group for each in copies if each.view}):
        current = _current([each for each in copies if each.group == group], staying)
        if not group.endswith(f" of {groups}"):
            return _partial(current[0])
        if _can_resume(current, staying):
            continue
        current.sort(key=lambda each: each.name not in staying)
        source = _freshest(current, copies, is_clean)
        if isinstance(source, Refusal):
            return source
        if source.name not in staying:
            return Refusal(f"{source.name} has updates that the remaining nodes lack")
    return Plan()


def _partial(copy: Copy) -> Refusal:
    reason = f"{copy.name} has only a part of the records (replication-factor)"
    return Refusal(reason, "go back to the previous settings, or use another data directory")


def _current(copies: Sequence[Copy], staying: Collection[str]) -> list[Copy]:
    """Return the copies that have records and belong to the same group as a `staying` node.

    If no staying node has records, return all copies that do.
    """
    members = [each for each in copies if each.view]
    lineages = {each.lineage for each in members if each.name in staying}
    return [each for each in members if each.lineage in lineages or not lineages]


def _last_view(copies: Sequence[Copy]) -> View | None:
    return max((each.view for each in copies if each.view), key=lambda view: view.rank, default=None)


def _can_resume(current: Sequence[Copy], staying: Collection[str]) -> bool:
    """Return True if all members of the group's last view are among the `staying` nodes."""
    view = _last_view(current)
    return view is not None and all(member.id in staying for member in view.members)


def _freshest(current: Sequence[Copy], copies: Sequence[Copy], is_clean: bool = True) -> Copy | Refusal:
    """Return the first of the `current` copies that is fully up to date, or a `Refusal`.

    The copy must have every update of the nodes that served last. It will commit its prepared records. No acknowledged
    commit is then lost, since every member prepares a commit before it is acknowledged.

    After a crash, the copy must not have a prepared record that another member lacks. Such a commit may have been
    refused.
    """
    view = _last_view(current)
    if view is None:
        return Refusal("no copy of the records is readable", "see dida data check, or use dida recover")
    ids = {member.id for member in view.members}
    last = [each for each in copies if each.name in ids]
    for each in (*last, *current):
        if not each.is_readable:
            return Refusal(f"{each.name} cannot be read, and may have the newest records")
        if each.lineage not in (None, view.lineage):
            return Refusal("the directories belong to different groups", "move those that you do not want elsewhere")
    candidates = [each for each in current if each.view and each.view.rank == view.rank and not each.has_left]
    if not candidates:
        advice = "put it back, or accept the loss with dida data force and move the other directories elsewhere"
        return Refusal("the directory of the node that served last is missing", advice)
    for candidate in candidates:
        known = merged(candidate.earlier_updates, candidate.updates)
        is_agreed = is_clean or all(candidate.prepared <= each.prepared for each in last)
        if is_agreed and all(covers(known, each.updates) for each in last):
            return candidate
    return Refusal(UNCLEAN)
