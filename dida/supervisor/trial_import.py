"""Has the running workers try the new code before a restart replaces them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.app import App
from dida.supervisor.control import Control
from dida.supervisor.layout import Layout, Node, option_prefix
from dida.supervisor.reporter import Reporter

_CONFLICTS = (
    r"address (already )?in use",
    r"port \d+ is (already )?in use",
    r"failed to bind to address",
    r"\b(BlockingIOError|AlreadyLocked\w*|Lock(Error|Exception|Timeout))(:|$)",
    r"\b(is|already) locked\b",
    r"\block\b.* could not be acquired",
    r"\b(cannot|could not|couldn't|failed to|unable to) (acquire |get |obtain |set )?(a |the )?lock\b",
)


def is_conflict(problem: str) -> bool:
    """Return True if the text of an import error suggests a busy port or lock. Workers report only that text."""
    return any(re.search(pattern, problem, re.IGNORECASE) for pattern in _CONFLICTS)


def try_imports(
    control: Control, nodes: Sequence[Node], layout: Layout, options: Sequence[str], app: App, reporter: Reporter
) -> bool:
    """Have the running workers test-import the new code. Return True if an import failed on a busy port or lock.

    The worker's old code presumably holds that port or lock. Raises Unavailable if an import fails for another reason.

    One worker is enough for each set of labels. Workers that cannot do the test are skipped, so the code may stay
    unchecked.
    """
    tried: set[tuple[str, ...]] = set()
    has_conflict = False
    for node in (node for node in nodes if node.role == "worker"):
        prefix = f"{option_prefix(layout.reserved.get(node.id, ''))}label="
        labels = tuple(each.removeprefix(prefix) for each in options if each.startswith(prefix))  # they add modules
        try:
            if labels not in tried and control.try_import(node, labels, app):
                tried.add(labels)
        except BadRequest as error:
            problem = error.words[0]
            if not is_conflict(problem):
                raise Unavailable(
                    f"{node.id} cannot import the application: {problem}; no node was restarted, so the workers"
                    " still run the old code: fix that, and restart again, or skip this trial with --no-check"
                ) from None
            reporter.warn(f"warning: the new code is not checked, since {node.id} may hold its port or lock: {problem}")
            tried.add(labels)
            has_conflict = True
    return has_conflict
