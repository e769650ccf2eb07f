"""Stores deployed code bundles in the ledger, tracks which one is current, and deletes unused ones."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby, islice, takewhile
from typing import Any

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.bundles import version_of
from dida.protocols.wire.deployments import MAX_PARTS, Deploy, Manifest
from dida.protocols.wire.live import NEW_RULES
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.store.effects import Acknowledge, Deployed
from dida.scheduler.ledger.store.rows import ENDED, Bundle, BundlePart, Job, Postponed, Rollout

MAX_STAYING_TASKS = 100
"""The most runs that `Deployments.staying_tasks` names."""
MAX_HISTORY = 10
"""The number of deployments that are remembered for rollbacks, including the current one."""
MAX_KNOWN = 1000
"""The number of versions that a filter can name by their beginning, even if they are no longer stored."""
VERSION_DIGITS = 16
MAX_UPLOADS = 8
UPLOAD_TIMEOUT = 300.0
"""The seconds of inactivity after which an upload that was never deployed is deleted."""
MAX_REQUEST_IDS = 100


class Deployments:
    """Manages the uploaded and deployed code bundles, and updates `Jobs.code` and the catalog when they change."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs, self._table, self._environment = jobs, jobs.table, jobs.environment
        self.bundles = self._table[Bundle]
        self.rollout = self._table[Rollout].get("current") or Rollout("current")
        uploaded = {id.partition("/")[0] for id in self._table[BundlePart]}
        self._uploads = dict.fromkeys(uploaded - self.bundles.keys(), self._environment.now())
        """The uploaded versions that are not deployed yet, each with the time of its last activity."""
        self._unused: set[str] = set()
        self.incomplete: set[str] = set()
        """The versions that have code which no worker has imported yet."""
        for bundle in self.bundles.values():
            self._announce(bundle.id, bundle.manifest)
        jobs.code = self.current
        self._environment.catalog.declared.on_deployed(self.current, self.rollout.changed)

    @property
    def current(self) -> str:
        """The code version that new runs get. It is empty if workers use their own folders."""
        return self.rollout.history[-1] if self.rollout.history else ""

    @property
    def previous(self) -> str | None:
        """The version that a rollback makes current, if any. It is empty for the workers' own folders."""
        return self.rollout.history[-2] if len(self.rollout.history) > 1 else None

    def upload(self, version: str, index: int, data: bytes) -> None:
        """Store one part of a bundle, unless that version is already stored as a deployment. Raises Unavailable."""
        self._unused.discard(version)
        if version in self.bundles:
            return
        if self._jobs.crowded:
            raise Unavailable("the storage is nearly full, so it takes no new code: raise --max-memory")
        if version not in self._uploads and len(self._uploads) >= MAX_UPLOADS:
            self.discard(min(self._uploads, key=self._uploads.__getitem__))
        self._uploads[version] = self._environment.now()
        self._table.put(BundlePart(f"{version}/{index}", data))

    def keep(self, version: str) -> None:
        """Postpone the garbage collection of a version that is about to be deployed."""
        self._unused.discard(version)
        if version in self._uploads:
            self._uploads[version] = self._environment.now()

    def parts(self, version: str) -> list[bytes]:
        """Return the parts of a version, up to the first one that is missing."""
        return [row.data for row in takewhile(bool, self._rows(version)) if row]

    def _rows(self, version: str) -> list[BundlePart | None]:
        return [self._table[BundlePart].get(f"{version}/{index}") for index in range(MAX_PARTS)]

    def verify(self, version: str) -> int:
        """Return the size of a bundle; raise BadRequest unless it is complete."""
        if version_of(bundle := b"".join(self.parts(version))) != version:
            raise BadRequest(f"bundle {version} is missing or does not match its hash: upload it again")
        return len(bundle)

    def discard(self, version: str) -> None:
        """Remove the parts of a version that is not deployed."""
        if version not in self.bundles:
            self._uploads.pop(version, None)
            for row in filter(None, self._rows(version)):
                self._table.remove(row)

    def is_repeat(self, request: Deploy) -> bool:
        """Return True if the same change has been made under the request's id. Another action or version is new.

        Releases up to 0.12 have stored only the id, under which any request is a repeat.
        """
        known = self.rollout.requests
        has_only_id = request.id in known and not any(each.startswith(f"{request.id}\n") for each in known)
        return has_only_id or _whole_id(request) in known

    def would_deploy(self, request: Deploy) -> bool:
        """Return True if `change` would make a bundle current."""
        if self.is_repeat(request):
            return False
        return bool(self.previous) if request.action == "rollback" else request.action == "set"

    def change(self, request: Deploy, manifest: Manifest | None = None) -> None:
        """Deploy a checked bundle, roll back, or return to the workers' own folders. Raises BadRequest."""
        rollout, now = self.rollout, round(self._environment.wall(), 3)
        if self.is_repeat(request):
            return
        version = request.version or ""
        if request.action == "set":
            manifest = manifest or Manifest()
            stored = self.bundles.get(version) if request.may_go_back else None
            self._table.put(Bundle(version, self.verify(version), stored.deployed if stored else now, manifest))
            self._uploads.pop(version, None)
            self._announce(version, manifest)
            self._jobs.task_queues.limit(request.queues)
            rollout.known = tuple(dict.fromkeys((*rollout.known, *self.bundles)))[-MAX_KNOWN:]
        if request.action == "rollback":
            if self.previous is None:
                raise BadRequest("there is no earlier deployment to roll back to: --clear uses the workers' folders")
            rollout.undone, rollout.history = self.current, rollout.history[:-1]
        elif request.may_go_back and version in rollout.history[:-1] and version != self.current:
            self._go_back_to(version)
        elif version != self.current:
            rollout.history = (*rollout.history, version)[-MAX_HISTORY:]
        if request.id:
            rollout.requests = (*rollout.requests, _whole_id(request), request.id)[-2 * MAX_REQUEST_IDS :]
        rollout.changed, self._jobs.code = now, self.current
        self._table.put(rollout)
        # Plain runs do not wait for a commit, so they must not see the version before it is stored.
        self._table.effects.append(Deployed(self.current, now))

    def _go_back_to(self, version: str) -> None:
        """Make an earlier version current, so that a rollback goes on from there, and never to the one that is left."""
        rollout, left = self.rollout, self.current
        end = max(place for place, each in enumerate(rollout.history) if each == version) + 1
        rollout.passed = (*rollout.passed, *rollout.history[end:])[-MAX_HISTORY:]
        earlier = (each for each in rollout.history[:end] if each != left)
        rollout.history = tuple(each for each, _ in groupby(earlier))

    def resolve(self, prefix: str) -> str:
        """Return the version that begins with `prefix`. Raises BadRequest."""
        if self._jobs.format < NEW_RULES:
            raise BadRequest(f"--version needs ledger format {NEW_RULES}: upgrade all schedulers and workers first")
        found = sorted(each for each in {*self.rollout.known, *self.bundles} if each.startswith(prefix))
        if len(found) > 1:
            raise BadRequest(f"version {prefix} may mean {found[0]} or {found[1]}: give more of its digits")
        if not found and len(prefix) < VERSION_DIGITS:
            raise BadRequest(f"no version begins with {prefix}: see dida deploy --list, or give all of its digits")
        return found[0] if found else prefix

    def other_flows(self) -> dict[str, int]:
        """Return how many open outermost workflows are on each version other than the current one.

        The empty version stands for the workers' own code.
        """
        return {version: count for version, count in self._jobs.versions.flows.items() if version != self.current}

    def staying_tasks(self, parent: Job | None = None) -> list[str]:
        """Return the ids of some retrying tasks that cannot take the current version: lone ones, or a flow's calls."""
        jobs = self._jobs
        if parent is None:
            runs = [job for id in self._table[Postponed] if (job := jobs.all.get(id)) and not job.parent]
        else:
            runs = [job for job in jobs.families.children_of(parent) if jobs.postponed.latest(job)]
        staying = (job.id for job in runs if job.code != self.current and jobs.must_stay(job))
        return list(islice(staying, MAX_STAYING_TASKS))

    def amend(self, version: str, manifest: Manifest) -> None:
        """Replace a bundle's manifest with a more complete one from a later inspection of its code."""
        bundle = self.bundles[version]
        bundle.manifest = manifest
        self._table.put(bundle)
        self._table.effects.append(Acknowledge())  # so that the batch is written now
        self._announce(version, manifest)

    def _announce(self, version: str, manifest: Manifest | None) -> None:
        self.incomplete.discard(version)
        if manifest is not None and (manifest.unimported or manifest.unread):
            self.incomplete.add(version)
        self._environment.catalog.declared.on_bundle(version, manifest)

    def collect(self, in_use: Iterable[str]) -> None:
        """Delete abandoned uploads and unused bundles.

        A bundle is deleted only if it was unused at the previous call too. It counts as used if an open durable run or
        a rollback needs it, or if `in_use` lists its version.
        """
        unused = self.bundles.keys() - {*self.rollout.history, *self.rollout.passed, self.rollout.undone}
        if unused:
            unused.difference_update(in_use, (job.code for job in self._jobs.all.values() if job.phase not in ENDED))
        for version in unused & self._unused:
            self._table.remove(self.bundles[version])
            self._announce(version, None)
            self.discard(version)
        self._unused = unused
        for version, time in list(self._uploads.items()):
            if self._environment.now() > time + UPLOAD_TIMEOUT:
                self.discard(version)

    def describe(self, version: str) -> dict[str, Any]:
        """Return the description of a stored version for clients."""
        if (bundle := self.bundles.get(version)) is None:
            return {"version": None}
        return {
            "version": version,
            "current": version == self.current,
            "deployed": bundle.deployed,
            "files": bundle.manifest.files,
            "bytes": bundle.size,
            "open_runs": self._jobs.versions.runs[version],
        }

    def listing(self) -> list[dict[str, Any]]:
        """Return the stored versions, newest first."""
        return sorted(map(self.describe, self.bundles), key=lambda each: -each["deployed"])


def _whole_id(request: Deploy) -> str:
    return f"{request.id}\n{request.action} {request.version or ''}"
