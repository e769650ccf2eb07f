"""Fetches the task definitions (specs) that deployed code still lacks, once a suitable worker is available.

Importing a task may need a worker with a certain label or compute engine. Its spec is missing if there was no such
worker when the deployment was checked.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from dida import errors
from dida.errors import DidaError
from dida.protocols.wire.deployments import DEPLOY_TIMEOUT, Inspect, Manifest, combined
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.messages import expect_ok
from dida.scheduler.core.election import Election
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.server.workers import Workers

RETRY_INTERVAL = 3.0
REFUSAL_INTERVAL = 30.0
"""Seconds before a worker is asked about a code version again, after it has inspected or refused that version.

After any other error, such as a timeout, `RETRY_INTERVAL` applies.
"""


class LateInspections:
    """Asks workers to import deployed code and report the task definitions that are still missing.

    It covers the current version of the code, and the versions that queued runs are waiting for. For each version, it
    asks one worker at a time.
    """

    def __init__(self, election: Election, workers: Workers) -> None:
        self._election = election
        self._workers = workers
        self._catalog = election.environment.catalog
        self._asking: set[str] = set()
        self._ask_again_at: dict[tuple[str, str], float] = {}
        """For each (version, worker), the earliest time at which the worker may be asked about the version again."""

    def tick(self, ledger: Ledger, now: float) -> None:
        """Find the needed code versions that lack task definitions, and ask a suitable worker to import each."""
        jobs = ledger.jobs
        self._ask_again_at = {key: time for key, time in self._ask_again_at.items() if time > now}
        awaited = {jobs.labels.code_for(job) for backlog in jobs.active for job in backlog.set_aside()}
        for version in {jobs.code, *awaited}.intersection(ledger.deployments.incomplete) - self._asking:
            able = self._able_workers(version, ledger.deployments.bundles[version].manifest)
            if worker := next((id for id in able if (version, id) not in self._ask_again_at), None):
                self._asking.add(version)
                Deferred.fromCoroutine(self._inspect(ledger, version, worker))

    def _able_workers(self, version: str, manifest: Manifest) -> Iterator[str]:
        """Yield the workers that can import a part of this version that has not been inspected yet."""
        code, workers = self._catalog.of(version), self._workers.reachable
        for label in manifest.unimported:
            yield from self._catalog.with_label(label, code.offering(workers))
        for name in manifest.unread:
            yield from code.able(name, workers)

    async def _inspect(self, ledger: Ledger, version: str, worker: str) -> None:
        request, pause = Inspect(version, self._election.url, late=True, deadline=DEPLOY_TIMEOUT), REFUSAL_INTERVAL
        try:
            reply = expect_ok(await self._workers[worker].link.ask(request, request.deadline))
            found = structure(reply.object, Manifest)
        except DidaError as problem:
            pause = REFUSAL_INTERVAL if problem.code == errors.BAD_REQUEST else RETRY_INTERVAL
            if problem.code == errors.BAD_REQUEST and self._is_current(ledger, version):
                names = ledger.deployments.bundles[version].manifest.unread
                self._show_problems(ledger, version, worker, dict.fromkeys(names, " ".join(problem.words)))
        else:
            if self._is_current(ledger, version):
                self._store(ledger, version, worker, found)
                self._show_problems(ledger, version, worker, {name: it.problem for name, it in found.specs.items()})
        finally:
            self._asking.remove(version)
            self._ask_again_at[version, worker] = self._election.environment.now() + pause
        self._election.wake()

    def _is_current(self, ledger: Ledger, version: str) -> bool:
        return self._election.state.ledger is ledger and version in ledger.deployments.bundles

    def _store(self, ledger: Ledger, version: str, worker: str, found: Manifest) -> None:
        """Merge the task definitions that a worker has found into the code version's stored manifest."""
        stored = ledger.deployments.bundles[version].manifest
        labels = ("", *self._catalog.offers.labels.get(worker, ()))
        specs = {name: replace(spec, problem="") for name, spec in found.specs.items()}
        unimported = tuple(label for label in stored.unimported if label not in labels)
        found = replace(found, unimported=unimported).with_specs(specs)
        ledger.deployments.amend(version, combined([stored, found]))

    def _show_problems(self, ledger: Ledger, version: str, worker: str, problems: Mapping[str, str]) -> None:
        """Record a worker's import errors in memory, so that waiting runs can show why they wait.

        The errors are not stored durably, since the worker's environment may be repaired.
        """
        stored, code = ledger.deployments.bundles[version].manifest, self._catalog.of(version)
        failed = [it for it in stored.unread if problems.get(it) and worker in code.able(it, self._workers.reachable)]
        specs = {name: replace(stored.specs[name], problem=f"on {worker}: {problems[name]}") for name in failed}
        self._catalog.declared.on_bundle(version, stored.with_specs({**stored.specs, **specs}))
