"""Simulates atomic steps, which a worker can run speculatively within a workflow's turn ("run ahead").

The real run-ahead code is used, and its commits are checked. `deposit` adds one to a counter (a till), whether it runs
ahead or on its own. `move` is a transfer between the bank's accounts, and declines unless it runs ahead, because
simulated steps on their own have no multi-key commit.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from functools import partial
from typing import Any

from dida import errors
from dida.base.timestamps import merge_into
from dida.base.versions import Version
from dida.protocols.wire.flows import Turn, Turned
from dida.protocols.wire.grammar import structure, unstructure
from dida.protocols.wire.messages import LedgerCommit, Ok, Read, Reply
from dida.protocols.wire.records import NO_MARK
from dida.scheduler.ledger.store.rows import Job, RecordedCommand, Segment
from dida.worker.core.effects import Outcome, Speculate, StepFailed, TakeTurn
from dida.worker.core.run_ahead import run_ahead
from tools.sweeps.simulator.bank import Bank
from tools.sweeps.simulator.operators import ATOMIC, TILLS
from tools.sweeps.simulator.process import Process
from tools.sweeps.simulator.runs import SimulatedRuns
from tools.sweeps.simulator.serializability import Observation

Body = Generator[tuple[str, ...], Any, str]


class AtomicSteps:
    """Simulates a worker that runs atomic steps speculatively, and checks the results.

    It drives the real code of `dida.worker.core.run_ahead` in virtual time.
    """

    def __init__(self, world: SimulatedRuns, bank: Bank) -> None:
        self._world, self._bank = world, bank
        self._deposits: set[str] = set()
        """The ids of the calls of `deposit` in committed histories."""
        self.ran_ahead: set[str] = set()
        """The ids of the calls that ran speculatively, so that their runs were already done when first committed."""

    # --- workers --------------------------------------------------------------------------------

    def answer(self, worker: Process, turn: Turn, then: Callable[[dict[str, Any] | None], None]) -> None:
        """Run a workflow's turn and any speculative steps, then call `then` with the reply's fields, or None."""
        world = self._world
        fields = world.followers.take(worker, turn)
        if fields is None or turn.ahead is None:
            then(fields)
            return
        work = run_ahead(world.states[worker.name], turn, structure(fields, Turned))

        def resume(given: Any) -> None:
            try:
                effect = work.throw(given) if isinstance(given, Exception) else work.send(given)
            except StopIteration as end:
                then(unstructure(end.value))
                return
            if isinstance(effect, TakeTurn):
                resume(world.followers.take(worker, effect.turn))
                return
            assert isinstance(effect, Speculate)
            run, name = effect.request.meta.run, effect.request.assignment.operator
            body = self._move(run) if name == "move" else ATOMIC[name](run, "")
            self._go_on(partial(worker.do, worker.life), effect, body, None, resume)

        resume(None)

    def _move(self, run: str) -> Body:
        source, target = self._world.rng.sample(self._bank.accounts, 2)
        values = (yield "r", source), (yield "r", target)
        amounts = [int((value or "0").split()[0]) for value in values]
        if amounts[0] < 2:
            return "declined"
        tag = f"{run}-{self._world.rng.randrange(10**9)}"
        yield "w", source, f"{amounts[0] - 1} {tag}"
        yield "w", target, f"{amounts[1] + 1} {tag}"
        return "moved"

    def _go_on(
        self, do: Callable[..., None], effect: Speculate, body: Body, result: Any, then: Callable[[Any], None]
    ) -> None:
        buffer, meta = effect.buffer, effect.request.meta
        try:
            while (call := body.send(result))[0] != "r" or call[1] in buffer.writes:
                result = buffer.writes[call[1]][-1] if call[0] == "r" else True
                buffer.add({}, {} if call[0] == "r" else {call[1]: call[-1]})
        except StopIteration as end:
            then(Outcome(end.value, (), NO_MARK))
            return

        def read(reply: Reply) -> None:
            merge_into(meta.after, reply.object.get("after", {}))
            if isinstance(reply, Ok) or getattr(reply, "code", "") == errors.NO_SUCH_RECORD:
                value, version = (
                    (reply.words[0], Version.parse(reply.words[1])) if isinstance(reply, Ok) else (None,) * 2
                )
                buffer.add({call[1]: version}, {})
                self._go_on(do, effect, body, value, then)
            else:
                then(StepFailed())

        codes = errors.NO_SUCH_RECORD, errors.LOST_UPDATE
        ask = partial(Read, call[1], after=meta.after)
        self._world.storage(self._world.group_of(call[1]), ask, lambda reply: do(lambda: read(reply)), codes)

    # --- the verdict ----------------------------------------------------------------------------

    def on_commit(self, request: LedgerCommit, segments: Mapping[str, Segment], proposed: float) -> None:
        """Record the deposits and transfers in a batch that the scheduler has committed.

        The transfers are added to the bank workload's history, which is later checked for serializability.
        """
        calls = (each for row in segments.values() for each in row.entries if isinstance(each, RecordedCommand))
        self._deposits.update(each.run for each in calls if (each.kind, each.name) == ("call", "deposit"))
        accounts, cluster = self._bank.accounts, self._world.cluster
        reads = {key: version for key, version in request.user_checks.items() if version and key in accounts}
        writes = {
            key: entry.version
            for key in request.user_writes.keys() & accounts
            for node in cluster.nodes.values()
            for entry in (node.replica.state.store.versions(key) if node.replica else ())
            if entry.value == request.user_writes[key][-1]
        }
        if reads or writes:
            self._bank.history.append(Observation(f"the batch of {proposed}", proposed, cluster.now, reads, writes))

    def judge(self, jobs: Mapping[str, Job], failed: Mapping[str, int]) -> Iterator[str]:
        """Yield a violation for each recorded `deposit` call without a run, and one if the tills' total is wrong.

        The total must equal the number of deposits that the ledger accounts for.
        """
        world = self._world
        alone = sum(
            failed.get(execution_id, 1) for execution_id, names in world.started.items() if names == ("deposit",)
        )
        expected = alone + len(self._deposits & self.ran_ahead)
        found = sum(int(entry.value or 0) for key in TILLS if (entry := world.store_of(key).current(key)))
        for run in sorted(self._deposits - jobs.keys()):
            yield f"the call {run} has no run"
        if found != expected:
            yield f"the tills have {found} deposits, and the ledger accounts for {expected}"
