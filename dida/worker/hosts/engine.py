"""The engines of a worker, and the steps that they execute for it.

The worker owns such a step as it owns one in a process: its time-out, its tries and its storage calls are here. The
engine gets a text with a ticket; the process that executes it connects and shows that (`remote`). The first
one to do so has the step, so an engine that starts it twice executes it once. The end of that connection is the end of
the try, and without its ticket what still runs there has no effect.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from secrets import token_hex, token_urlsafe
from threading import Thread
from typing import Any

import msgspec
from attrs import define, field
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida.addresses import NodeAddress
from dida.chains.messages import Execute, StepCall
from dida.chains.worker.budget import Budget
from dida.client.verbs import CALLS
from dida.engines.engine import Engine, EngineAway, EngineRefused, Survey
from dida.errors import BAD_REQUEST, UNAVAILABLE
from dida.functions.needs import Amounts, fits, shortfall
from dida.protocols import tls
from dida.protocols.lines import LineServer, ok
from dida.runner.engine.bundles import EngineBundle
from dida.runner.engine.remote import Home, Task, versions
from dida.runner.printing import Printed
from dida.runner.threads import Threads, TimedOut
from dida.wire.messages import Error, Reply
from dida.worker.hosts.isolated import MAX_CALLS, MAX_LINE, answered
from dida.worker.server.run_storage import RunStorage

AGAIN = 1.0
"""Pause before another attempt to reach an engine, in seconds."""
REFUSED_FOR = 10.0
"""The same when its processes can't execute steps: somebody must mend that."""
RESEND_PAUSE = 0.2
"""Seconds before a task that the engine has lost is sent again."""
SURVEY_INTERVAL = 2.0
"""Seconds between two checks that a connected cluster is alive, and which workers it has."""
PREPARING_TIMEOUT = 30.0
"""Seconds for which a step waits after a process has said that it is preparing the code."""
PATIENCE = 60.0
"""Time after which a call of an engine's client counts as failed, in seconds."""

_log = Logger()


@define(eq=False)
class _Step:
    """A step that an engine has, or is to get."""

    link: EngineLink
    storage: RunStorage
    printed: Printed
    limit: float
    budget: Budget
    needs: Amounts
    parts: Sequence[bytes] = ()
    """Those of its bundle, if it has one."""
    outcome: Deferred[Any] = field(factory=Deferred)
    timer: IDelayedCall | None = None
    begun: bool = False
    held: bool = False
    """True while it is not submitted, for example because no known worker of the cluster fits its needs."""
    calls: int = 0

    def end(self, outcome: Any) -> None:
        """End it, if it has not ended."""
        if not self.outcome.called:
            self.outcome.callback(outcome)


class EngineSteps:
    """The steps of one worker that engines execute. `engines` are those of the worker, by their names."""

    def __init__(self, reactor: Any, me: NodeAddress, engines: Mapping[str, Engine]) -> None:
        self._reactor = reactor
        self._me = me
        self._links = {name: EngineLink(reactor, name, engine) for name, engine in engines.items()}
        self._steps: dict[str, _Step] = {}
        """By ticket."""
        self._look = token_urlsafe(32)
        """The ticket by which processes of engines look whether they can execute steps."""

    @property
    def names(self) -> Sequence[str]:
        """The names of the engines."""
        return tuple(self._links)

    @property
    def states(self) -> dict[str, str]:
        """The state of each engine: `connected`, or why it is not."""
        return {name: link.state for name, link in self._links.items()}

    def start(self) -> None:
        """Connect to the engines."""
        for link in self._links.values():
            link.start(self._home(self._look))

    def stop(self) -> None:
        """Leave them."""
        for link in self._links.values():
            link.stop()

    def _home(self, ticket: str) -> Home:
        credentials = tls.mine()
        authority, cluster = credentials.authority if credentials is not None else ("", "")
        return Home(id=self._me.id, address=str(self._me.address), ticket=ticket, authority=authority, cluster=cluster)

    async def execute(
        self,
        engine: str,
        needs: Amounts,
        request: Execute,
        task: Mapping[str, Any],
        code: Mapping[str, bytes] | EngineBundle,
        storage: RunStorage,
        printed: Printed,
        limit: float,
        budget: Budget,
    ) -> Any:
        """Return the message with the outcome, or TimedOut.

        `code` is a bundle, or the operator's files from the worker's own folder. `limit` is the time for a process to
        begin it, and then for the execution, in seconds. The wait is extended while the engine is busy with this
        worker's other steps, or prepares the code.
        """
        link = self._links[engine]
        ticket, at = token_urlsafe(32), request.assignment
        key = f"{at.operator}-{request.meta.run}-{at.position}-{at.attempt}-{token_hex(4)}"
        step = _Step(link, storage, printed, limit, budget, needs)
        budget.set_queued(True, self._reactor.seconds())
        step.timer = self._reactor.callLater(limit, self._late, step)
        self._steps[ticket] = step
        shared = engine != "ray"  # Ray gives each client processes of its own
        if isinstance(code, EngineBundle):
            key, step.parts = f"{key}@{code.described.version}", code.parts
            sent = Task(home=self._home(ticket), files={}, step=task, shared=shared, code=code.described)
        else:
            sent = Task(home=self._home(ticket), files=code, step=task, shared=shared)
        link.submit(key, sent, step)
        try:
            return await step.outcome
        finally:
            del self._steps[ticket]
            if step.timer.active():
                step.timer.cancel()
            link.abandon(key)

    def _late(self, step: _Step) -> None:
        now = self._reactor.seconds()
        if step.begun:
            step.end(TimedOut(True))
        elif (left := step.budget.left(now)) and now < step.link.busy_until:
            step.timer = self._reactor.callLater(min(step.limit, left), self._late, step)
        else:
            step.end(
                {"failed": f"failed: {UNAVAILABLE}: {step.link.name} did not start it in time ({step.link.state})"}
            )

    # --- from the processes of the engines ------------------------------------------------------

    def on_call(self, request: StepCall, connection: LineServer) -> Reply | Deferred[Reply]:
        """Answer the process that executes a step."""
        if request.ticket == self._look:
            return self._mismatch(request.begin) or ok()
        step = self._steps.get(request.ticket)
        if step is None or ((request.begin or request.preparing) and step.begun):
            return Error(UNAVAILABLE, ("the step has ended: its storage is closed",))
        if request.preparing:
            return self._keep_waiting(step, request.part, connection)
        if request.printed:
            step.printed.write(request.printed.encode())
        if request.progress is not None and step.budget.link is not None:
            step.budget.link.progress = request.progress
        if request.begin:
            return self._begin(step, request.begin, connection)
        if request.end is not None:
            step.end(request.end)
        if not request.call:
            return ok()
        return Deferred.fromCoroutine(_answer(step, request.call, list(request.arguments)))

    def _keep_waiting(self, step: _Step, part: int | None, connection: LineServer) -> Reply:
        assert step.timer is not None
        connection.admit(MAX_LINE)
        step.timer.reset(PREPARING_TIMEOUT)
        step.link.busy_until = max(step.link.busy_until, self._reactor.seconds() + PREPARING_TIMEOUT)
        return ok() if part is None else ok(b64encode(b"".join(step.parts[part : part + 1])).decode())

    def _begin(self, step: _Step, there: str, connection: LineServer) -> Reply:
        step.begun = True
        if mismatch := self._mismatch(there):
            step.end({"failed": f"was not executed: the process of {step.link.name} {mismatch.words[0]}"})
            return mismatch
        assert step.timer is not None
        now = self._reactor.seconds()
        step.budget.set_queued(False, now)
        step.link.busy_until = max(step.link.busy_until, now + step.limit)
        step.timer.reset(step.limit if step.budget.exempt else min(step.limit, step.budget.granted))
        connection.admit(MAX_LINE)
        lost = f"lost its {step.link.name} worker while it was running"
        connection.on_gone = partial(step.end, {"failed": lost})
        return ok()

    def _mismatch(self, there: str) -> Error | None:
        """Return the error for a process with other versions than this one."""
        text = f"has {there}, {self._me.id} has {versions()}: install the same"
        return None if there == versions() else Error(BAD_REQUEST, (text,))


async def _answer(step: _Step, call: str, arguments: list[Any]) -> Reply:
    if call not in CALLS or step.calls >= MAX_CALLS:
        return Error(UNAVAILABLE, (f"invalid storage call, or more than {MAX_CALLS} at a time",))
    step.calls += 1
    try:
        reply = await answered(step.storage, call, arguments)
    finally:
        step.calls -= 1
    return Error(reply["error"], tuple(reply["words"])) if "error" in reply else ok(**reply)


class EngineLink:
    """One engine. It is connected, and connected again whenever it was away; tasks wait for that."""

    def __init__(self, reactor: Any, name: str, engine: Engine) -> None:
        self.name = name
        self.state = "not reached"
        self.busy_until = 0.0
        """The time by which the steps that it has begun must have ended."""
        self._reactor = reactor
        self._engine = engine
        self._threads = Threads(reactor, 1)
        self._tasks: dict[str, tuple[Task, _Step]] = {}
        self._look = ""
        self._capacities: Sequence[Amounts] = ()
        self._calls: set[Deferred[Any]] = set()
        """Calls of its client that have not returned."""
        self._pause: IDelayedCall | None = None
        self._connecting = False
        self._refused = False
        self._stopped = False

    def start(self, home: Home) -> None:
        """Connect; `home` tells the engine's processes where this worker is."""
        self._look = msgspec.json.encode(home).decode()
        self._reconnect()

    def submit(self, key: str, task: Task, step: _Step) -> None:
        """Give the engine a task, as soon as it is there."""
        self._tasks[key] = task, step
        if self._refused:
            self._refuse()
        elif not self._connecting:
            self._send(key)

    def abandon(self, key: str) -> None:
        """Forget a task."""
        _, step = self._tasks.pop(key)
        self._do(lambda: self._engine.abandon(key, step.begun)).addErrback(_logged)

    def stop(self) -> None:
        """Leave the engine, without waiting for it."""
        self._stopped = True
        for call in list(self._calls):
            call.cancel()
        self._cancel_pause()
        self._threads.stop()
        Thread(target=self._engine.close, daemon=True).start()

    def _cancel_pause(self) -> None:
        if self._pause is not None and self._pause.active():
            self._pause.cancel()

    def _after(self, seconds: float, call: Callable[[], None]) -> None:
        self._cancel_pause()
        self._pause = self._reactor.callLater(seconds, call)

    def _do(self, call: Callable[[], object]) -> Deferred[Any]:
        """Call the engine's client, in the thread for that."""
        result = self._threads.run(call, PATIENCE, PATIENCE)
        self._calls.add(result)
        return result.addBoth(self._done, result)

    def _done(self, result: Any, call: Deferred[Any]) -> Any:
        self._calls.remove(call)
        if isinstance(result, TimedOut):
            raise EngineAway(f"no reply within {PATIENCE:g} s")
        return result

    def _send(self, key: str) -> None:
        if key in self._tasks and not (self._tasks[key][1].begun or self._stopped):
            task, step = self._tasks[key]
            step.held = not self._fits(step)
            if step.held:
                return
            over = partial(self._reactor.callFromThread, self._over)
            self._do(lambda: self._engine.submit(key, msgspec.json.encode(task).decode(), over, step.needs)).addErrback(
                self._away
            )

    def _fits(self, step: _Step) -> bool:
        return not step.needs or any(fits(step.needs, each) for each in self._capacities)

    def _survey(self) -> None:
        self._do(self._engine.survey).addCallbacks(self._surveyed, self._silent)

    def _surveyed(self, survey: Survey) -> None:
        if self._connecting:
            return
        self._after(SURVEY_INTERVAL, self._survey)
        self._capacities = survey.capacities
        caveat = survey.mismatch or ("" if survey.capacities else "the cluster has no workers")
        self._note(f"connected, but {caveat}" if caveat else "connected", False)
        for key, (_, step) in list(self._tasks.items()):
            if self._capacities and not (step.begun or self._fits(step)):
                lack = shortfall(step.needs, self._capacities)
                step.end({"failed": f"was not executed: no {self.name} worker has {lack}: add one, or ask for less"})
            elif step.held:
                self._send(key)

    def _silent(self, failure: Failure) -> None:
        if self._connecting or self._stopped:
            return
        self._note(failure.getErrorMessage(), False)
        if any(step.begun for _, step in self._tasks.values()):  # Ray ends the tasks of a client that disconnects
            self._after(SURVEY_INTERVAL, self._survey)
            for key in [key for key, (_, step) in self._tasks.items() if step.held]:
                self._send(key)
        else:
            self._reconnect()

    def _away(self, failure: Failure) -> None:
        if failure.check(EngineAway):
            self._reconnect()
        else:
            _logged(failure)

    def _over(self, key: str, problem: str) -> None:
        """The engine expects nothing more of a task: it has failed to begin it, or has lost it before."""
        if key not in self._tasks:
            return
        _, step = self._tasks[key]
        if step.begun:
            return  # its connection tells how it ends
        if problem:
            step.end({"failed": f"was not executed by {self.name}: {problem}"})
        elif not (self._connecting or self._stopped):
            step.held = True  # the survey sends it again, or finds that the connection is lost too
            self._after(RESEND_PAUSE, self._survey)

    def _reconnect(self) -> None:
        """Connect, and again after a while if that fails; then send all tasks that have not begun."""
        if not (self._connecting or self._stopped):
            self._connecting = True
            self._cancel_pause()
            self._connect()

    def _connect(self) -> None:
        def connect() -> Survey:
            self._engine.connect(self._look)
            return self._engine.survey()

        self._do(connect).addCallbacks(self._connected, self._failed)

    def _connected(self, survey: Survey) -> None:
        self._connecting = False
        for _, step in self._tasks.values():
            step.held = True
        self._surveyed(survey)

    def _failed(self, failure: Failure) -> None:
        if failure.check(CancelledError):
            return
        self._note(" ".join(failure.getErrorMessage().split()), failure.check(EngineRefused) is not None)
        self._after(REFUSED_FOR if self._refused else AGAIN, self._connect)

    def _note(self, state: str, refused: bool) -> None:
        if state != self.state:
            self.state = state
            log = _log.info if state == "connected" else _log.warn
            log("engine {name}: {state}", name=self.name, state=state)
        self._refused = refused
        if refused:
            self._refuse()

    def _refuse(self) -> None:
        for _, step in list(self._tasks.values()):
            if not step.begun:
                step.end({"failed": f"was not executed: {self.state}"})


def _logged(failure: Failure) -> None:
    if not failure.check(CancelledError):
        _log.failure("the client of an engine has failed", failure)
