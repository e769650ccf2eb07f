"""What the code declares, whichever worker has it: the specs of its tasks, and its queues and schedules.

A version is a deployment's id, or empty for the workers' own code. `dida.scheduler.executions.offers` has what the
workers offer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.periodic import Periodic
from dida.protocols.wire.runs import MAX_CARRIED, CallInfo
from dida.protocols.wire.sensitive import Patterns
from dida.protocols.wire.specs import Specs, TaskSpec, merged

MAX_NAMES = 20_000
"""The most operator names that are stored for one worker.

If a worker reports more, the scheduler assumes that it may have any operator.
"""
UNLISTED = TaskSpec(is_complete=False)
"""The placeholder spec for an operator that the code is not known to have."""


class OwnCode(NamedTuple):
    """What one worker has reported about its own code."""

    specs: Specs
    sensitive: frozenset[str] = frozenset()
    """The names and patterns of the operators whose arguments and results must not be shown."""
    aliases: Mapping[str, str] = {}
    queues: tuple[ChangeQueue, ...] = ()
    """The queues that the code names, each with the limits that it gets if it is new."""
    other_queues: tuple[ChangeQueue, ...] = ()
    """The limits of queues that are configured, but not named in the worker's code. Only task senders use them."""


class DeclaredCode:
    """The task specs, queues and schedules that deployments and the workers' own code declare.

    `on_change` is called whenever a spec may have changed. Workers' reports must come through `Offers`.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._reports: dict[str, OwnCode] = {}
        """Each worker's report about its own code, least recently changed first."""
        self._listed: Specs = {}
        self._last_known: dict[str, TaskSpec] = {}
        """The specs that workers list now, and those of departed workers until another worker lists the same name.

        The old specs are also dropped once there are more than `MAX_NAMES` entries.
        """
        self._own_patterns: frozenset[str] = frozenset()
        self.sensitive = Patterns()
        """The name patterns of the sensitive operators, in the workers' own code and in the current deployment."""
        self.bundles: dict[str, Manifest] = {}
        self.current = ""
        """The current deployment, which new plain runs use. It is empty for the workers' own code."""
        self.deployed = 0.0
        """When the current deployment became current, in seconds since 1970."""
        self.has_pools = self.has_labels = self.has_rates = self.has_incomplete = False
        """Whether any task spec has ever had a pool, a label or a rate, or has been incomplete.

        Runs skip the corresponding check while a flag is False.
        """
        self.needed: frozenset[str] = frozenset()
        """The operators of the workers' own code whose incomplete specs some run has asked about."""
        self._declarations: dict[str, Declaration] = {}
        self.declarations: Mapping[str, Declaration] = self._declarations
        """The queues and schedules of each `dida worker`."""
        self._periodic: dict[str, Periodic] = {}
        self.periodic: Mapping[str, Periodic] = self._periodic
        """The periodic tasks of each worker that has imported an application of its own."""
        self.declaration_changes = 0
        """A counter that grows whenever `declarations` or `periodic` changes."""

    # --- reports --------------------------------------------------------------------------------

    def on_report(self, worker: str, code: OwnCode | None) -> None:
        """Record a worker's report about its own code.

        `code` is None if the worker has gone, or may have come back with different code.
        """
        if code == self._reports.get(worker):
            return
        self._reports.pop(worker, None)
        if code is not None:
            self._reports[worker] = code

        listed = merged(each.specs for each in self._reports.values())
        if listed != self._listed or (code is not None and (code.queues or code.other_queues)):
            self._listed = listed
            self.needed = frozenset(name for name in self.needed if name in listed and not listed[name].is_complete)
            self._last_known = {**(self._last_known if len(self._last_known) <= MAX_NAMES else {}), **listed}
            self._on_specs(listed)
        self._collect_patterns()

    def on_bundle(self, version: str, manifest: Manifest | None) -> None:
        """Record a deployment's manifest. A `manifest` of None means that the deployment was dropped."""
        self.bundles.pop(version, None)
        if manifest is not None:
            self.bundles[version] = manifest
        self._on_specs(manifest.specs if manifest else {})
        self._collect_patterns()

    def on_deployed(self, version: str, time: float) -> None:
        """Take note of the current deployment."""
        self.current, self.deployed = version, time
        self._on_change()
        self._collect_patterns()

    def on_declarations(self, worker: str, declaration: Declaration | None, periodic: Periodic | None) -> None:
        """Record the queues, schedules and periodic tasks that a worker declares. None means unknown.

        Only a `dida worker` has a `declaration` of queues and schedules. Any worker may have `periodic` tasks.
        """
        if (declaration, periodic) == (self.declarations.get(worker), self.periodic.get(worker)):
            return
        self.declaration_changes += 1
        self._declarations.pop(worker, None)
        self._periodic.pop(worker, None)
        if declaration is not None:
            self._declarations[worker] = declaration
        if periodic is not None:
            self._periodic[worker] = periodic

    def _on_specs(self, specs: Specs) -> None:
        for spec in specs.values():
            self.has_pools |= spec.is_pooled
            self.has_labels |= bool(spec.label)
            self.has_rates |= bool(spec.rate)
            self.has_incomplete |= not spec.is_complete
        self._on_change()

    def _collect_patterns(self) -> None:
        """Rebuild the name patterns of the operators whose values must be hidden.

        The patterns come from the workers' reports and the current deployment. A pattern that is no longer reported is
        not dropped at once. It is retained until a worker has imported a matching operator.
        """
        reports = self._reports.values()
        patterns = frozenset[str]().union(*(each.sensitive for each in reports))
        if dropped := self._own_patterns - patterns:
            names = {name for it in reports for name in it.specs if it.specs[name].is_complete}
            kept = [each for each in dropped if not any(map(Patterns([each]).match, names))]
            patterns = patterns.union(kept[:MAX_NAMES])
        self._own_patterns = patterns
        self.sensitive = Patterns(patterns.union(self.bundles.get(self.current, _NO_BUNDLE).sensitive))

    # --- questions ------------------------------------------------------------------------------

    def listed(self, name: str, version: str) -> TaskSpec:
        """Return an operator's current `TaskSpec` in the given code `version`, or `UNLISTED` if there is none."""
        specs = self.bundles.get(version, _NO_BUNDLE).specs if version else self._listed
        return specs.get(name, UNLISTED)

    def spec(self, name: str, version: str) -> TaskSpec:
        """Return an operator's last known spec. Its limits still apply while its workers are away."""
        specs = self.bundles.get(version, _NO_BUNDLE).specs if version else self._last_known
        return specs.get(name, UNLISTED)

    def is_pending(self, name: str, version: str) -> bool:
        """Return True if the code lists an operator, but no worker has reported its complete options yet.

        If `version` is empty (the workers' own code), this also adds such an operator to `needed`.
        """
        if not self.has_incomplete:
            return False
        spec = self.listed(name, version)
        if spec.is_complete or spec is UNLISTED:
            return False
        if not version and name not in self.needed:
            self.needed |= {name}
        return True

    def needs_ledger(self, names: Iterable[str], version: str) -> bool:
        """Return True if a run of these operators must be durable."""
        return any(self.spec(name, version).needs_ledger for name in names)

    def is_sensitive(self, operators: Iterable[str], call: CallInfo | None = None) -> bool:
        """Return True if the arguments and results of a run must not be shown."""
        if call is not None and call.sensitive:
            return True
        if not self.sensitive.all:
            return False
        if call is not None and len(call.carries) == MAX_CARRIED:
            return True  # one that did not fit may be sensitive
        others = (call.full_name, *call.carries) if call is not None else ()
        return any(self.sensitive.match(name) for name in (*operators, *others) if name)

    def name_of(self, full_name: str, version: str) -> str | None:
        """Return the operator name for a task's `CallInfo.full_name` in the given code `version`, or None."""
        sources: Iterable[Manifest | OwnCode] = self._reports.values()
        if version:
            sources = [self.bundles.get(version, _NO_BUNDLE)]
        for code in sources:
            if full_name in code.specs:
                return full_name
            if full_name in code.aliases:
                return code.aliases[full_name]
        return None

    def named_queues(self) -> set[str]:
        """Return the queues that the current code names."""
        bundle = self.bundles.get(self.current)
        of_tasks = {spec.queue for spec in (bundle.specs if bundle else self._listed).values() if spec.queue}
        reported = (queue.name for each in self._reports.values() for queue in each.queues)
        return of_tasks.union(bundle.queues if bundle else reported)

    def limited_queues(self) -> dict[str, ChangeQueue]:
        """Return the queue limits that the workers' own code declares, by queue name.

        The result is empty while a deployment is in use instead. If workers disagree, the latest report wins.
        """
        reports = () if self.current in self.bundles else self._reports.values()
        return {it.name: it for each in reports for it in (*each.queues, *each.other_queues) if any(it.limits)}

    @property
    def has_declarations(self) -> bool:
        """True if the workers' code declares something that needs a ledger."""
        has_queues = any(name != "default" for name in self.named_queues())
        return has_queues or bool(self.declarations) or any(each.schedules for each in self.periodic.values())


_NO_BUNDLE = Manifest()
