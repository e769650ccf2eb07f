"""The backend's client: it finds the system, is shared by all threads of a process, and never outlasts its timeout."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Annotated, Any

import msgspec
from attrs import define
from django.conf import settings

from dida import decoding
from dida.addresses import entry_address
from dida.client.conversation import Ask, Conversation
from dida.client.locate import FOLDER, locate, of_cluster, read_state
from dida.client.membership import renewing
from dida.client.outcomes import may_have_begun
from dida.client.project import CONFIG, NonEmpty, known_settings
from dida.client.sync import Client, Driver
from dida.errors import DidaError, TimedOut, Unavailable, UnknownOutcome, UserError
from dida.protocols.clock import monotonic
from dida.security.client import TLS, Access
from dida.wire.messages import Error, Reply, Status
from dida.wire.runs import Run

DEFAULT_URL = "localhost:2000"


class Options(msgspec.Struct, frozen=True):
    """The `OPTIONS` of a backend."""

    url: tuple[NonEmpty, ...] = ()
    timeout: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 5.0
    """Seconds for one `enqueue` or `get_result`, connecting and retries included."""
    tls: str = ""
    token: str = ""
    enqueue_on_commit: bool | None = None
    """None, the default, is like False, but warns about tasks that are enqueued in a transaction."""


def read_options(given: Mapping[str, Any]) -> Options:
    """Return the options, in upper or lower case. Raises UserError."""
    table = {str(key).lower(): value for key, value in given.items() if value not in (None, "")}
    names = [name.replace("_", "-") for name in Options.__struct_fields__]
    try:
        table = {key.replace("-", "_"): value for key, value in known_settings(table, names, "OPTIONS").items()}
    except UserError as problem:
        raise UserError(str(problem).replace("enqueue-on-commit", "enqueue_on_commit")) from None
    if isinstance(table.get("url"), str):
        table["url"] = [table["url"]]
    if isinstance(table.get("tls"), os.PathLike):
        table["tls"] = os.fspath(table["tls"])
    try:
        options = decoding.convert(table, Options, strict=False)
    except msgspec.ValidationError as problem:
        what, _, name = str(problem).replace("`", "").partition(" - at $.")
        raise UserError(f"OPTIONS: invalid {name}: {what.lower()}") from None
    for url in options.url:
        entry_address(url)
    return options


@define
class _Call:
    """One use of the client."""

    ends: float
    problem: DidaError | None = None
    """Why a node could not serve it, or else the first error of a connection."""
    uncertain: bool = False
    """True if a run may have been stored although no reply said so."""

    def left(self, wanted: float) -> float:
        if (left := self.ends - monotonic()) <= 0:
            raise TimeoutError
        return min(left, wanted)


_call: ContextVar[_Call] = ContextVar("call")
_systems: dict[Options, tuple[Conversation, Driver]] = {}
"""Django makes a backend for every thread and every asyncio task, so the connections are kept here."""


class _TimedDriver(Driver):
    """Ends a call at its deadline. A conversation's own deadline is for one attempt, and allows for late replies."""

    async def _reply(self, step: Ask) -> Reply:
        call, problem = _call.get(), None
        try:
            reply = await super()._reply(msgspec.structs.replace(step, timeout=call.left(step.timeout)))
            if isinstance(reply, Error):
                problem = DidaError(reply.code, *reply.words)
                call.problem = problem if isinstance(problem, Unavailable) else call.problem
            return reply
        except DidaError as caught:
            problem, call.problem = caught, call.problem or caught
            raise
        finally:
            call.uncertain |= problem is not None and isinstance(step.request, Run) and may_have_begun(problem)

    async def pause(self, seconds: float) -> None:
        await super().pause(_call.get().left(seconds))


def test_client() -> Client | None:
    """Return the client of the `dida_client` fixture while a test uses it."""
    return next(reversed(getattr(sys.modules.get("dida.testing.client"), "entered", ())), None)


@contextmanager
def connected(options: Options, ends: float, action: str) -> Iterator[Client]:
    """Yield a client whose calls end by `ends`, on the monotonic clock. `action` is for errors, as in "enqueue x".

    Raises Unavailable if the system does not answer, or UnknownOutcome if it may have stored a run nevertheless.
    """
    if (local := test_client()) is not None:
        yield local
        return
    token = _call.set(call := _Call(ends))
    try:
        talk, drive = _systems.get(options) or _systems.setdefault(options, _connect(options))
        yield Client(talk.after({}), drive=drive)  # it depends on nothing that a restarted system could have lost
    except (TimeoutError, Unavailable, TimedOut, UnknownOutcome) as problem:
        if forgotten := _systems.pop(options, None):  # it may come back on other ports
            forgotten[1].connections.close()
        raise _failure(call, problem, options, action) from None
    finally:
        _call.reset(token)


def _failure(call: _Call, problem: Exception, options: Options, action: str) -> DidaError:
    cause = call.problem or problem
    why = " ".join(cause.words) if isinstance(cause, DidaError) else "no reply"
    why = why.partition(" within ")[0] if isinstance(cause, TimedOut) else why  # that was only the rest of the time
    text = f"cannot {action}: DIDA is not available ({why}; the timeout is {options.timeout:g} s)"
    if call.uncertain:
        return UnknownOutcome(f"{text}: the task may still run, so look at dida runs before you repeat it")
    if isinstance(cause, Unavailable) and cause.from_code:  # a node has replied, and has said what to do
        return Unavailable(text)
    return Unavailable(f"{text}: start it with dida up, or check DIDA_URL and the url in the OPTIONS of TASKS")


def _connect(options: Options) -> tuple[Conversation, Driver]:
    given = options.url or tuple(filter(None, [os.environ.get("DIDA_URL")]))
    project = _project_directory()
    state = read_state(project / FOLDER) if project else None
    found = locate(given, options.tls, project)
    urls, tls = found.urls or [DEFAULT_URL], found.tls
    if given and not options.tls and state and state.tls and os.environ.get(TLS) == os.path.dirname(state.tls):
        tls = state.tls  # the workers of `dida up` have the authority, but not this certificate
    talk = Conversation(urls, os.urandom(8).hex(), monotonic, options.timeout)
    drive = _TimedDriver(talk.nodes.urls, renewing(Access.given(tls, options.token), talk.nodes.servers))
    try:
        drive(talk.find(timeout=options.timeout / min(len(urls), 2)))
        is_local = not (given or of_cluster(project)) and (state or not found.urls)
        if project and is_local and talk.nodes.schedulers:
            _check_owner(drive(talk.ask_leader(Status())).object.get("project"), state.project if state else project)
    except BaseException:
        drive.connections.close()
        raise
    return talk, drive


def _project_directory() -> Path | None:
    """Prefer the project in which `dida up` has run: in a deployment, BASE_DIR is only a copy."""
    found: list[Path] = []
    for start in (Path(each).resolve() for each in (getattr(settings, "BASE_DIR", None), os.curdir) if each):
        places = (start, *start.parents)
        found += [each for each in places if os.path.isfile(each / CONFIG) or os.path.isdir(each / FOLDER)][:1]
    return max(found, key=lambda each: os.path.isdir(each / FOLDER), default=None)


def _check_owner(owner: str | None, project: str | Path) -> None:
    if owner not in (None, str(project)):
        _call.get().problem = None
        raise Unavailable(f"its ports belong to the system of another project, {owner}")
