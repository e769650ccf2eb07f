"""Derives the *cause* by which failures are grouped: operator, exception type and innermost application function.

A cause follows from a failure's kind and traceback. A failure without a kind, such as one that an earlier release has
stored or reported, gets it from the words of its reason. So does a flow that a failed call has ended. A cause leaves
out messages, line numbers and the directory of the deployment, so it survives most changes of the code.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import lru_cache
from hashlib import blake2b

from msgspec import Struct

from dida.base.failure_kinds import FailureKind
from dida.errors import BadRequest
from dida.functions.texts import bounded
from dida.protocols.wire.frames import application_frames

CAUSED = "The failure of that call caused the following exception:"
"""Separates the traceback of a failed call from that of its flow."""
MAX_NAME = 200

_SECOND_IN_GROUP = "+---------------- 2 ----------------"
_SUBJECT = re.compile(r"\S+ (?:at position \d+ on \S* )?")
_FAILED_CALL = re.compile(r"failed(?: at .+? line \d+)?: (\S+) raised ([^\s:]+)")
_CALL_HEADING = re.compile(r"run \S+: ((\S+) .*)")
_RAISED = re.compile(r"raised ([\w.]+)|failed: ([a-z-]+)(?::|$)")
_WITHOUT_EXCEPTION = {
    FailureKind.IMPORT: "^could not be loaded",
    FailureKind.INVALID_OUTPUT: "^returned ",
    FailureKind.NO_WORKER: "^worker that has|the worker lacks",
    FailureKind.TIMEOUT: "^did not (return|end)|^timed out|^found no free|within the run's|past its deadline",
    FailureKind.LOST_WORKER: "^was lost|^lost its|when they died|its (process|runner)",
    FailureKind.INVALID_VALUE: "^failed: ",
}
"""Regular expressions that classify a failure whose message names no exception. The first match wins."""


class Cause(Struct, frozen=True):
    """The key by which similar failures are grouped.

    `function` is the application function that raised, as `FILE:NAME`. If no application code raised, it is empty. For
    a flow that failed because of a call, it then names the call's operator instead.
    """

    operator: str
    type: str
    function: str

    @property
    def id(self) -> str:
        """Eight hexadecimal digits, which are the same in every system."""
        return blake2b(f"{self.operator} {self.type} {self.function}".encode(), digest_size=4).hexdigest()


@lru_cache(64)
def cause_of(operator: str, reason: str, traceback: str, kind: str = "") -> Cause:
    """Return the cause of a failed run.

    If a flow failed because one of its calls did, the exception type and the function come from that call.
    """
    parts = traceback.split(CAUSED)
    raiser = operator
    while len(parts) > 1 and _FAILED_CALL.match(_predicate(reason)):
        heading, _, rest = parts[0].partition("\n")
        call = _CALL_HEADING.match(heading)
        if call is None:
            break
        reason, raiser = call.groups()
        parts = [rest, *parts[1:-1]]
    function = _innermost_function(parts[-1], raiser)
    if not function and raiser != operator:
        function = raiser
    return Cause(*(bounded(name, MAX_NAME) for name in (operator, kind or _type_of(reason), function)))


def _predicate(reason: str) -> str:
    """Return a reason without the operator, position and worker with which it begins."""
    subject = _SUBJECT.match(reason)
    return reason[subject.end() :] if subject else reason


def _type_of(reason: str) -> str:
    text = _predicate(reason)
    if found := _FAILED_CALL.match(text) or _RAISED.match(text):
        return found[2] or found[1]
    return next((name for name, pattern in _WITHOUT_EXCEPTION.items() if re.search(pattern, text)), "other")


def _innermost_function(traceback: str, operator: str) -> str:
    """Return the innermost application function of a traceback as `FILE:NAME`, or an empty string.

    For an exception group, only the first exception is used, as in the run's failure message.
    """
    frames = application_frames(traceback.partition(_SECOND_IN_GROUP)[0], operator)
    frames = [frame for frame in frames if frame.function.isidentifier()] or frames  # no lambdas or comprehensions
    if not frames:
        return ""
    innermost = frames[-1]
    name = operator.rpartition(".")[2]
    entry = next((frame for frame in frames if frame.function == name and not frame.package), innermost)
    file = innermost.installed_path or _below_shared_directory(innermost.path, entry.path)
    return f"{file}:{innermost.function}"


def _below_shared_directory(path: str, other: str) -> str:
    start = 0
    while (end := path.find("/", start) + 1) and other.startswith(path[:end]):
        start = end
    return path[start:]


def whole_cause(prefix: str, matching: Collection[str]) -> str:
    """Expand a prefix of a cause id to the one `matching` id, or return it as it is if none matches.

    Raises BadRequest if several match.
    """
    if len(matching) > 1:
        raise BadRequest(f"cause {prefix} may mean {' or '.join(sorted(matching))}: give more of its digits")
    return next(iter(matching), prefix)
