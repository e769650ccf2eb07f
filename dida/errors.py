"""Expected failures, and their codes on the wire.

A `DidaError` is an expected failure: it has a stable code (a lower-case word) and words that say what is wrong, where,
and what to do. It becomes one `error` line. Any other exception is a bug.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

E = TypeVar("E", bound="DidaError")

MAX_QUOTED_CHARACTERS = 60
"""The maximum number of characters of an invalid value that `shown` quotes."""

BAD_REQUEST = "bad-request"
UNKNOWN_VERB = "unknown-verb"
LINE_TOO_LONG = "line-too-long"
NO_SUCH_RECORD = "no-such-record"
NO_SUCH_VERSION = "no-such-version"
NO_SUCH_RUN = "no-such-run"
ID_IN_USE = "id-in-use"
NO_SUCH_OPERATOR = "no-such-operator"
NO_SUCH_NODE = "no-such-node"
NOT_HERE = "not-here"
UNAVAILABLE = "unavailable"
UNKNOWN_OUTCOME = "unknown-outcome"
FENCED = "fenced"
LOST_UPDATE = "lost-update"
SESSION_EXPIRED = "session-expired"
TIMED_OUT = "timed-out"
SUPERSEDED = "superseded"
NOT_DETERMINISTIC = "not-deterministic"
STORAGE_FULL = "storage-full"
FORBIDDEN = "forbidden"
TLS_REQUIRED = "tls-required"
INTERNAL = "internal"

STATUS = {
    BAD_REQUEST: (400, 2),
    UNKNOWN_VERB: (400, 2),
    NO_SUCH_OPERATOR: (400, 2),
    FORBIDDEN: (403, 5),
    TLS_REQUIRED: (403, 5),
    NO_SUCH_RECORD: (404, 1),
    NO_SUCH_VERSION: (404, 1),
    NO_SUCH_RUN: (404, 1),
    NO_SUCH_NODE: (404, 1),
    LINE_TOO_LONG: (413, 2),
    ID_IN_USE: (422, 2),
    UNAVAILABLE: (503, 3),
    FENCED: (503, 3),
    STORAGE_FULL: (503, 3),
    NOT_HERE: (503, 3),
    UNKNOWN_OUTCOME: (409, 1),
    LOST_UPDATE: (409, 1),
    SESSION_EXPIRED: (409, 1),
    SUPERSEDED: (409, 1),
    TIMED_OUT: (504, 4),
}
"""Maps error codes to their HTTP status and to the exit status of the `dida` command. Other codes get 500 and 1.

`Damaged` has the code `bad-request`, but its exit status is 1.
"""


def exit_status(code: str) -> int:
    """Return the exit status of a command that has ended with this error."""
    return STATUS.get(code, (500, 1))[1]


class Error(Exception):
    """The base of `DidaError` and `RunFailed`. All of them can be pickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle, (type(self), self.args), vars(self)


def _unpickle(kind: type[Error], args: tuple[Any, ...]) -> Error:
    return kind.__new__(kind, *args)  # skips __init__, whose arguments differ between subclasses


_CLASSES: dict[str, type[DidaError]] = {}


class DidaError(Error):
    """An expected failure, with a stable `code`, a message in `words`, and JSON details in `object`.

    Like `OSError`, `DidaError(code, ...)` creates an instance of the subclass for that code.
    """

    from_code = False
    """True if the error was built from an error code, as happens for a node's error reply.

    It is False if a subclass was raised directly, for example because a connection broke.
    """

    def __init__(self, code: str, *words: str, object: Mapping[str, Any] | None = None) -> None:
        super().__init__(code, *words)
        if type(self) is DidaError:
            self.__class__, self.from_code = _CLASSES.get(code, DidaError), True
        self.code = code
        self.words = words
        self.object: Mapping[str, Any] = object or {}

    def __str__(self) -> str:
        return ": ".join((self.code, " ".join(self.words))) if self.words else self.code


def advised(kind: Callable[..., E], reason: str, advice: str, **fields: Any) -> E:
    """Create an error of class `kind` with the message "reason: advice".

    The reason is also stored in the error's details, so `reason_of` can extract it on any node.
    """
    problem = kind(f"{reason}: {advice}")
    problem.object = {**fields, "why": reason}
    return problem


def reason_of(problem: DidaError) -> str:
    """Return an error's reason without the advice that `advised` has added, or else its whole message."""
    return str(problem.object.get("why") or plain(problem))


def plain(problem: DidaError) -> str:
    """Format an error as a message. The codes `unavailable` and `bad-request` are left out if the error has words."""
    text = ""
    for word in problem.words:
        text += (": " if " " in word else " ") + word if text else word
    return (
        text if text and problem.code in (UNAVAILABLE, BAD_REQUEST) else ": ".join(filter(None, (problem.code, text)))
    )


class _Coded(DidaError):
    """An error whose class determines its code."""

    def __init_subclass__(cls, code: str = "") -> None:
        if code:
            cls.code, _CLASSES[code] = code, cls

    def __init__(self, *words: str, object: Mapping[str, Any] | None = None) -> None:
        super().__init__(self.code, *words, object=object)


class _Named(_Coded):
    """An error whose `words` are a name, such as a run's id, and optionally a remark about that name."""

    def __str__(self) -> str:
        return plain(self)


class BadRequest(_Coded, code=BAD_REQUEST):
    """The request is invalid; nothing was done."""


class UnknownVerb(_Coded, code=UNKNOWN_VERB):
    """The node does not support this type of request."""

    def __init__(self, verb: str) -> None:
        super().__init__(verb)


class LineTooLong(_Coded, code=LINE_TOO_LONG):
    """A key, value or input exceeds the nodes' `--max-line`."""


class NoSuchRecord(_Coded, code=NO_SUCH_RECORD):
    """There is no record with that key."""


class NoSuchVersion(_Coded, code=NO_SUCH_VERSION):
    """That version was discarded, or never existed."""


class NoSuchRun(_Named, code=NO_SUCH_RUN):
    """The scheduler does not know the run."""


class IdInUse(_Named, code=ID_IN_USE):
    """The run's key belongs to a run with different arguments."""


class NoSuchOperator(_Named, code=NO_SUCH_OPERATOR):
    """No reachable worker has the operator."""


class NoSuchNode(_Coded, code=NO_SUCH_NODE):
    """There is no such node."""


class NotHere(_Coded, code=NOT_HERE):
    """Another group holds the key."""


class Unavailable(_Coded, code=UNAVAILABLE):
    """The request cannot be served right now. Usually nothing was changed, so that it is safe to retry.

    It may have been applied if the connection broke before the reply, or if the error says so, as an
    `UnconfirmedUnavailable` does.
    """


class UnknownOutcome(_Coded, code=UNKNOWN_OUTCOME):
    """The update may or may not have been applied."""


class Fenced(_Coded, code=FENCED):
    """The storage node was removed from its replica group."""


class LostUpdate(_Coded, code=LOST_UPDATE):
    """An update that the client has seen was lost with a storage node, or is on the other side of a partition."""


class SessionExpired(_Coded, code=SESSION_EXPIRED):
    """The storage has forgotten a client's session or a run, and so can no longer detect duplicates of its updates."""


class TimedOut(_Coded, code=TIMED_OUT):
    """There was no reply, or the run did not finish, in time."""


class Superseded(_Coded, code=SUPERSEDED):
    """A newer execution of the run has taken over."""


class NotDeterministic(_Coded, code=NOT_DETERMINISTIC):
    """A repeated step made different storage calls."""


class StorageFull(_Coded, code=STORAGE_FULL):
    """The storage has no room for the update."""


class Forbidden(_Coded, code=FORBIDDEN):
    """The caller lacks the permission."""


class TlsRequired(_Coded, code=TLS_REQUIRED):
    """The port accepts only TLS."""


class Internal(_Coded, code=INTERNAL):
    """The node hit a bug; its log has the details."""


class Unconfirmed(UnknownOutcome):
    """A request may have arrived before the system stopped answering, so repeating it may do the work twice."""

    def __str__(self) -> str:
        return plain(self)


class UnconfirmedUnavailable(Unconfirmed, Unavailable):
    """A request may have been applied, but the system was unavailable and did not confirm it."""


class UnconfirmedTimedOut(Unconfirmed, TimedOut):
    """A request may have been applied, and the last attempt to send it got no reply."""


class Unreachable(Unavailable):
    """The request was not sent, mostly because there is no connection."""


class Untrusted(Unreachable):
    """The peer's certificate failed verification."""


class SpeaksHttp(Unreachable):
    """The peer answered in HTTP: it may be a gateway."""


class UserError(DidaError):
    """The user's mistake in a file, an option or a command: one line says what is wrong, where, and what to do."""

    def __init__(self, text: str) -> None:
        super().__init__(BAD_REQUEST, text)

    def __str__(self) -> str:
        return self.words[0]


class InvalidValue(UserError):
    """An argument, a result or a record does not fit its type. A step that raises this is not retried."""


class NonRetryable(Error):
    """Raise it in an operator to fail the run without further retries."""


class Damaged(UserError):
    """Stored data, such as a data folder or a backup, is corrupt, incomplete or otherwise unreadable."""


def shown(word: str) -> str:
    """Quote an invalid value for an error message, truncated to `MAX_QUOTED_CHARACTERS` characters."""
    return repr(word if len(word) <= MAX_QUOTED_CHARACTERS else word[:MAX_QUOTED_CHARACTERS] + "…")
