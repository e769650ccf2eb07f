"""Answers the turns of flows, and performs the effects of running ahead (`dida.chains.worker.run_ahead`)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from attrs import Factory, define
from twisted.internet.defer import Deferred

from dida.chains.journal import History
from dida.chains.worker.budget import Budget
from dida.chains.worker.effects import Outcome, Speculate, StepFailed, StepLost, StepTooSlow, TakeTurn
from dida.chains.worker.run_ahead import run_ahead
from dida.chains.worker.state import WorkerState
from dida.client.storage_client import StorageClient
from dida.errors import DidaError
from dida.protocols.clock import time_of_day
from dida.protocols.deadlines import Deadlines
from dida.wire.flows import Turn, Turned
from dida.wire.grammar import structure, unstructure
from dida.wire.messages import Ok, Reply
from dida.worker.server.execution import Operators
from dida.worker.server.versions import Versions


@define(eq=False)
class TurnDriver:
    """The turns of one worker."""

    reactor: Any
    state: WorkerState
    operators: Operators
    versions: Versions
    storage: StorageClient
    _attempts: set[Deferred[Outcome]] = Factory(set)
    _deadlines: Deadlines = Factory(lambda self: Deadlines(self.reactor), takes_self=True)

    def stop(self) -> None:
        """Cancel the steps that are running ahead."""
        for attempt in list(self._attempts):
            attempt.cancel()

    async def answer(self, turn: Turn) -> Reply:
        """Run a turn. Raises Unavailable."""
        reply = await self.versions.answer(turn)
        if turn.ahead is None or not isinstance(reply, Ok) or self.storage.replicas.unknown or self.state.leaving:
            return reply
        try:
            first = structure(reply.object, Turned)
        except DidaError:
            return reply  # the leader reports what is wrong with it
        work = run_ahead(self.state, turn, first, time_of_day)
        try:
            effect = next(work)
            while True:
                if isinstance(effect, TakeTurn):
                    effect = work.send(await self.take(effect.turn))
                    continue
                assert isinstance(effect, Speculate)
                outcome = await self._speculate(effect)
                effect = work.throw(outcome) if isinstance(outcome, Exception) else work.send(outcome)
        except StopIteration as end:
            return reply if end.value is first else Ok((), unstructure(end.value))

    async def take(self, turn: Turn) -> Mapping[str, Any] | None:
        """Return the members of a turn's reply; None if there is none."""
        try:
            reply = await self.answer(turn)
        except DidaError:
            return None  # the leader's own turn will meet the same problem, and report it
        return reply.object if isinstance(reply, Ok) else None

    def _speculate(self, effect: Speculate) -> Deferred[Outcome | Exception]:
        """A step that is too slow is left to end by itself, because stopping it would cost its runner."""
        result: Deferred[Outcome | Exception] = Deferred()
        budget = Budget(effect.request, self.reactor.seconds())

        def late() -> None:
            attempt.cancel() if budget.queued else result.callback(StepTooSlow())

        def ended(outcome: Any) -> None:
            self._attempts.discard(attempt)
            if not result.called:
                self._deadlines.cancel(deadline)
                outcome = outcome if isinstance(outcome, Outcome) else outcome.value
                result.callback(outcome if isinstance(outcome, Outcome | StepLost) else StepFailed())

        deadline = self._deadlines.add(effect.seconds, late)
        self._attempts.add(attempt := Deferred.fromCoroutine(self._attempt(effect, budget)))
        attempt.addBoth(ended)
        return result

    async def _attempt(self, effect: Speculate, budget: Budget) -> Outcome:
        request = effect.request
        assert request.parent is not None
        printed = self.operators.log.of(request.parent.run, request.assignment.operator, 0, request.parent.root)
        step = request, self.storage, budget, History(request), printed
        execute = partial(self.operators.execute, *step, buffer=effect.buffer)
        try:
            if request.code or self.versions.app is not None:
                return await self.versions.run(request.code, "", budget, execute)
            return await execute()
        finally:
            printed.end()
