"""Makes one attempt at a failed step, with the code of the working tree."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred

from dida.blobs.references import expanded
from dida.errors import UserError
from dida.functions.definition import Definition
from dida.functions.large import loaded
from dida.functions.link import key_suffix
from dida.functions.texts import bounded
from dida.machine.project.config import config_around, project_around
from dida.protocols.wire.chains import Execute
from dida.testing.app import app_for
from dida.testing.chains import operator_for, target_of
from dida.testing.debugging.failed_step import FailedStep
from dida.testing.debugging.system import MAX_SHOWN_CHARACTERS, DebugSystem
from dida.testing.live import MemoryLive
from dida.testing.memory import driven
from dida.testing.worker import LocalWorkers, Surroundings
from dida.worker.core.effects import StepFailed
from dida.worker.runner.code.specs import spec_of
from dida.worker.runner.log_levels import own_logs
from dida.worker.runner.policy import Operator

Say = Callable[[str], None]


class Ending(NamedTuple):
    """How the attempt has ended. `error` is the application's own exception."""

    output: str = ""
    failure: StepFailed | None = None
    error: BaseException | None = None


def load_operator(name: str, say: Say) -> Operator:
    """Change to the project's directory, and load an operator from its code. Raises DidaError."""
    if config := config_around(Path()):
        os.chdir(config.parent)
    folder = project_around(Path()).operators or "operators"
    target = target_of(name, folder)
    if getattr(target, "is_flow", False):
        raise UserError(f"{name} is a flow, and has no failed call: test its code with pytest")
    if app := app_for(folder):
        app.prepare_debugging(say)
    logging.basicConfig(format="%(levelname)s %(message)s")
    own_logs.install()
    own_logs.is_active = True
    return operator_for(target, folder)


def execute(step: FailedStep, operator: Operator, system: DebugSystem, say: Say) -> Ending:
    """Execute the step once, without a time limit. Raises UserError."""
    target = operator.target
    step.require_whole_input(reads_run_input=not isinstance(target, Definition) or target.signature.has_context)
    request = step.request(system.storage.new_run(), system.catalog.blobs)
    workers = LocalWorkers(system.storage, _Terminal(step, operator, system, say))

    async def attempt() -> Ending:
        token = key_suffix.set(f"-debug-{os.urandom(6).hex()}")
        try:
            outcome = await workers.attempt_once(request)
        except StepFailed as failure:
            return Ending(failure=failure, error=workers.origin)
        finally:
            key_suffix.reset(token)
        for warning in outcome.warnings:
            say(warning)
        if spec_of(operator.target).is_sql_step:
            say("its SQL transaction was rolled back")
        return Ending(expanded(loaded(request.blobs, outcome.output)))

    needs_reactor = operator.policy.asynchronous and not operator.policy.loop
    return _on_reactor(attempt()) if needs_reactor else driven(attempt())


def _on_reactor(work: Coroutine[Any, Any, Ending]) -> Ending:
    from twisted.internet import reactor

    running: Any = reactor
    results: list[Any] = []

    def finish(result: object) -> None:
        results.append(result)
        running.stop()

    running.callWhenRunning(lambda: Deferred.fromCoroutine(work).addBoth(finish))
    running.run()
    if not results:
        raise KeyboardInterrupt
    if isinstance(results[0], Ending):
        return results[0]
    raise results[0].value


class _PrintedLive(MemoryLive):
    def __init__(self, say: Say) -> None:
        super().__init__({}, 0)
        self._say = say

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        self._say(f"not emitted: {bounded(value, MAX_SHOWN_CHARACTERS)}")


class _Terminal(Surroundings):
    """The test workers' environment for a debugged step. Output is not captured, and no scheduler gets reports."""

    def __init__(self, step: FailedStep, operator: Operator, system: DebugSystem, say: Say) -> None:
        super().__init__(system.durable.now, system.durable.wall)
        self._step = step
        self._operator = operator
        self._say = say

    def operator(self, request: Execute) -> Operator:
        return self._operator

    def live(self, request: Execute) -> MemoryLive | None:
        return _PrintedLive(self._say) if request.durable_step else None

    def keep_defaults(self, request: Execute, text: str) -> str:
        return self._step.defaults or text
