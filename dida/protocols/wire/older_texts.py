"""Recognizes the messages of older releases, which had no field for what these messages say.

Use this module only when the field is missing, because an older node has replied or an older release has stored the
run. The texts are copies, and must not follow a change in the wording of today's messages. The dashboard has a copy
of `_REASONS` in format.js.
"""

from __future__ import annotations

import re

from dida.protocols.wire.reasons import ReasonParts, WaitKind

_REASONS = (
    (r"(\S+) at position [0-9]+ on (\S+?),? (?:raised |failed: )?(?P<error>.+)", r"\1, on \2"),  # a step
    (r"(\S+) failed(?: at .+? line [0-9]+)?: (\S+) raised (?P<error>.+)", r"\2, in \1"),  # a flow's call
    (r"(\S+) (?:raised|failed:) (?P<error>.+)", r"\1"),  # a flow's own code
)


def reason_parts(reason: str) -> ReasonParts | None:
    """Return the parts of a failure's reason, or None if it does not name a step or a flow."""
    for pattern, origin in _REASONS:
        found = re.fullmatch(pattern, reason, re.DOTALL)
        if found:
            return ReasonParts(found.start("error"), found.expand(origin))
    return None


def wait_kind(error: str) -> WaitKind:
    """Return why a step was postponed, given the error of its last attempt."""
    if error.startswith("raised dida.Retry to wait"):
        return WaitKind.REQUESTED
    if error.startswith("cannot tell yet whether its SQL has committed"):
        return WaitKind.DATABASE
    return WaitKind.BACKOFF


def is_missing_queue(error: str, queue: str) -> bool:
    """Return True if a scheduler has refused a run because its queue does not exist."""
    return error == f"there is no queue {queue}: create it with dida queue set {queue}"


def is_undeclared_queue(warning: str, queue: str) -> bool:
    """Return True if a scheduler has created a run's queue, and holds the run until the queue is declared."""
    return warning == f"the queue {queue} is new: unless an admin sets it, it holds its runs until a worker declares it"


def is_worker_wait(problem: str) -> bool:
    """Return True if a problem in a leader's status is only that runs are waiting for a worker."""
    return ": start one, or cancel them" in problem or ": start one without --queues" in problem


def has_killed_workers(reason: str) -> bool:
    """Return True if `reason` says that a flow was parked (suspended) because several workers died running it."""
    return re.match(r"\S+ was running on [0-9]+ workers in a row when they died", reason) is not None


def is_code_deployed(error: str) -> bool:
    """Return True if a scheduler has refused a worker with code of its own, because the system has deployed code."""
    return error.startswith("code from dida deploy is current, and")


def is_loopback_only(error: str) -> bool:
    """Return True if a node has refused a deployment because the connection is neither local nor encrypted."""
    return error.startswith("without TLS, code can be deployed over loopback only")


def needs_upgrade(error: str) -> bool:
    """Return True if a leader has refused a request because another scheduler is too old for it."""
    return error.endswith(" needs a newer release on every scheduler: upgrade them")


def is_epilogue(listed_input: str, sent_by: str) -> bool:
    """Return True if a run listed by release 0.10 or earlier is an epilogue.

    An epilogue is a run that reacts to another run's failure or cancellation.
    """
    return bool(sent_by) and listed_input == f"for run {sent_by}"


def is_leaderless(error: str) -> bool:
    """Return True if a scheduler has refused a request because it knows of no leader."""
    return error.startswith("no scheduler is leading")


def refuses_call_id(error: str) -> bool:
    """Return True if a node of release 0.11 or earlier has refused a request because of its unknown field `once`."""
    return "unknown member 'once'" in error
