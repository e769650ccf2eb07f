"""The operators of each worker, as far as the workers have reported them. Pure: the caller decides which to ask.

A worker that has not reported may have any operator. No worker gets an operator that it lacks, and a chain with an
operator that every worker lacks is not started.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from types import MappingProxyType
from typing import Any

from attrs import define

from dida.protocols.wire.app import APP
from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.deployments import Manifest, label_hint
from dida.protocols.wire.flows import SEMANTICS
from dida.protocols.wire.live import TASKS_FORMAT, WORKERS_FORMAT
from dida.protocols.wire.options import TaskQueue
from dida.protocols.wire.periodic import Periodic
from dida.protocols.wire.runs import MAX_CARRIED, CallInfo
from dida.protocols.wire.sensitive import Patterns
from dida.scheduler.runs.fleet import Places as Places
from dida.scheduler.runs.fleet import among, remembered
from dida.scheduler.runs.reservations import UNRESERVED, Reservations

MAX_NAMES = 20_000
"""The most class names that are kept of one worker; a worker with more may have any operator."""
MAX_SHOWN = 10
"""The most operators that a refusal names."""
NO_BUILD = ""
"""Stands for the build of a worker that reports none."""


@define
class _List:
    operators: frozenset[str]
    """Classes that look like operators."""
    classes: frozenset[str]
    """All classes that may be operators."""
    unable: Mapping[str, str]
    """Operators that the worker can't execute, with the reasons."""
    flows: frozenset[str]
    sql_steps: frozenset[str]
    failure_hooks: Mapping[str, str]
    aliases: Mapping[str, str]
    rates: Mapping[str, float]
    sensitive: frozenset[str]
    unimportable: frozenset[str]
    """The classes that are known only from a file that does not compile, or from before the application broke."""

    def import_problem(self, operator: str) -> str:
        """Return the error of an import that may be keeping an operator from this worker, if there is one."""
        if APP in self.unable:
            return self.unable[APP]
        return self.unable.get(operator, "") if operator in self.unimportable else ""


class Catalog:
    """The lists of all workers."""

    code = ""
    """The workers' own code has no version."""

    def __init__(self) -> None:
        self.revision = 0
        """Whoever notes something about a worker or a deployment must raise it (`dida.scheduler.runs.fleet`)."""
        self._lists: dict[str, _List] = {}
        self._everywhere: frozenset[str] = frozenset()
        """The classes that are in all lists. Most are, and every run asks."""
        self._flows: frozenset[str] = frozenset()
        """The flows that are in any list."""
        self._durable: frozenset[str] = frozenset()
        """Those flows, SQL steps, and operators with `on_failure` or `rate`, until they are listed otherwise."""
        self._failure_hooks: dict[str, str] = {}
        self._task_queues: dict[str, dict[str, TaskQueue]] = {}
        """What the tasks of each worker declare, if any does."""
        self._rates: dict[str, float] = {}
        """The lowest rate that a worker lists for each operator. It outlasts the workers too."""
        self._listed_sensitive: frozenset[str] = frozenset()
        """The patterns that workers have listed. One lasts until a worker has its operator, and no list has it."""
        self.sensitive = Patterns()
        """Those, and the ones of the current deployment."""
        self._operators: frozenset[str] = frozenset()
        self._broken: frozenset[str] = frozenset()
        """The classes that some worker lists, but cannot import."""
        self._broken_workers: frozenset[str] = frozenset()
        """The workers that report a failed import."""
        self.ever: set[str] = set()
        """The operators that any worker has listed, up to MAX_NAMES."""
        self.threads: dict[str, int] = {}
        """Of the workers that can execute durable steps; older releases do not announce theirs."""
        self.semantics: dict[str, int] = {}
        """Of the same workers, the newest rules for flows that each one knows."""
        self.blobs = ""
        """The location of the blob store (`dida.blobs.store`); empty if there is none."""
        self.without_blobs: set[str] = set()
        """The workers that are too old for it."""
        self.older_formats: dict[str, int] = {}
        """The newest ledger format of each worker that is older than `WORKERS_FORMAT`."""
        self.outdated_workers: set[str] = set()
        """The workers that are older than ledger format 4."""
        self.has_outdated_scheduler = False
        """True if another scheduler is known to be that old."""
        self.engines: dict[str, Collection[str]] = {}
        """Of the workers that can execute deployed code."""
        self.labels: dict[str, Collection[str]] = {}
        """Of the workers."""
        self.reservations = Reservations()
        self.builds: dict[str, str] = {}
        """The build of each worker that reports one. Such a worker's code never changes."""
        self._needed: dict[str, str] = {}
        """The label of each operator that needs one. It outlasts the workers that have listed it."""
        self.label_changes = 0
        """It grows when the operators change, or their labels, pools or rates, or the reserved or broken workers."""
        self.processes: dict[str, int] = {}
        """The size of each worker's pool."""
        self.pool_groups: dict[str, str] = {}
        """The group of each worker that shares its application's concurrency with others on its machine."""
        self.group_members: dict[str, set[str]] = {}
        self._concurrency: dict[str, int] = {}
        self._pooled_at: dict[str, Collection[str]] = {}
        self._pooled: frozenset[str] = frozenset()
        self.has_pools = False
        """True once any operator has asked for a pool. Until then, runs skip all that is about pools."""
        self.has_labels = False
        self.has_rates = False
        """The same for labels and rates."""
        self.with_runners: set[str] = set()
        """The workers that can execute a deployed application."""
        self.loading: set[str] = set()
        """The workers that are importing their own application, and so may have more operators than they list."""
        self.declarations: dict[str, Declaration] = {}
        """The queues and schedules of each `dida worker`."""
        self.periodic: dict[str, Periodic] = {}
        """The periodic tasks of each worker that has imported an application of its own."""
        self.declaration_changes = 0
        """It grows whenever those change."""
        self.bundles: dict[str, BundleCatalog] = {}
        self.current = ""
        """The deployment for new plain runs; empty: the workers' own folders."""
        self.deployed = 0.0
        """When that became current, in seconds since 1970."""

    def set_format(self, worker: str, format: int) -> None:
        """Note the newest ledger format that a worker understands."""
        self.forget_format(worker)
        if format < WORKERS_FORMAT:
            self.older_formats[worker] = format
        if format < TASKS_FORMAT:
            self.outdated_workers.add(worker)

    def forget_format(self, worker: str) -> None:
        """Stop holding newer features back for a worker that is gone."""
        self.older_formats.pop(worker, None)
        self.outdated_workers.discard(worker)

    def of(self, code: str) -> Catalog | BundleCatalog:
        """Return the catalog for runs that are pinned to that deployment."""
        return (self.bundles.get(code) or BundleCatalog(code, None, self)) if code else self

    def on_bundle(self, code: str, manifest: Manifest | None) -> None:
        """Take note of what a deployment has, or that it was dropped."""
        self.revision += 1
        if manifest is None:
            self.bundles.pop(code, None)
        else:
            self.bundles[code] = BundleCatalog(code, manifest, self)
            self.has_pools |= bool(manifest.pooled)
            self.has_labels |= bool(manifest.labels)
            self.has_rates |= bool(manifest.rates)
        self._summarize_sensitive()

    def on_deployed(self, code: str, time: float) -> None:
        """Take note of the current deployment."""
        self.revision += 1
        self.current, self.deployed = code, time
        self._summarize_sensitive()

    def on_list(
        self,
        worker: str,
        operators: Collection[str],
        others: Iterable[str] = (),
        unable: Mapping[str, str] = MappingProxyType({}),
        flows: Iterable[str] = (),
        sql_steps: Iterable[str] = (),
        failure_hooks: Mapping[str, str] = MappingProxyType({}),
        aliases: Mapping[str, str] = MappingProxyType({}),
        rates: Mapping[str, float] = MappingProxyType({}),
        sensitive: Iterable[str] = (),
        is_broken: bool = False,
    ) -> None:
        """Take note of a worker's operators, of other classes that may be operators, and of those that it can't
        execute, with the reasons. If it `is_broken`, the names are those of its last successful import."""
        classes = frozenset(operators).union(others)
        if len(classes) > MAX_NAMES:
            self.on_unknown(worker)
        else:
            self.ever.update(operators if len(self.ever) < MAX_NAMES else ())
            listed = _List(
                frozenset(operators),
                classes,
                unable,
                frozenset(flows),
                frozenset(sql_steps),
                failure_hooks,
                aliases,
                rates,
                frozenset(sensitive),
                classes if is_broken else classes.intersection(unable).difference(operators),
            )
            if listed != self._lists.get(worker):
                self._lists[worker] = listed
                self._summarize()

    def on_declaration(self, worker: str, declaration: Declaration | None) -> None:
        """Take note of what a `dida worker` declares. None stands for any other worker, and for one that is gone."""
        if declaration == self.declarations.get(worker):
            return
        self.declaration_changes += 1
        if declaration is None:
            del self.declarations[worker]
        else:
            self.declarations[worker] = declaration

    def on_periodic(self, worker: str, periodic: Periodic | None) -> None:
        """Take note of the periodic tasks in a worker's own code. None says that they are unknown."""
        if periodic == self.periodic.get(worker):
            return
        self.declaration_changes += 1
        if periodic is None:
            del self.periodic[worker]
        else:
            self.periodic[worker] = periodic

    @property
    def has_declarations(self) -> bool:
        """True if a worker declares something that needs a ledger."""
        return bool(self.declarations or self._task_queues) or any(each.schedules for each in self.periodic.values())

    def on_labels(self, worker: str, labels: Collection[str], needed: Mapping[str, str]) -> None:
        """Take note of a worker's labels after its list, and of those that the operators in its code need."""
        self.labels[worker] = labels
        listed = self._lists[worker].operators if worker in self._lists else ()
        now = {name: label for name, label in self._needed.items() if name not in listed} | dict(needed)
        if now != self._needed and len(now) <= MAX_NAMES:
            self._needed = now
            self.has_labels = True
            self.label_changes += 1
            self.revision += 1

    def on_loading(self, worker: str, is_loading: bool) -> None:
        """Note whether a worker is importing its application."""
        if is_loading == (worker in self.loading):
            return
        self.loading ^= {worker}
        self.label_changes += 1

    def on_task_queues(self, worker: str, listed: Mapping[str, Sequence[Any]]) -> None:
        """Take note of the queues and priorities that a worker's tasks declare."""
        declared = {name: TaskQueue(*each) for name, each in listed.items()}
        if declared == self._task_queues.get(worker, {}):
            return
        self.label_changes += 1
        self._task_queues.pop(worker, None)
        if declared:
            self._task_queues[worker] = declared

    def task_queue(self, name: str, code: str) -> TaskQueue | None:
        """Return what an operator declares, or None if no worker lists it. If workers differ, the newest one counts."""
        if code:
            found = self.bundles[code].manifest if code in self.bundles else None
            return found.task_queues.get(name, TaskQueue()) if found and name in found.operators else None
        for declared in reversed(self._task_queues.values()):
            if name in declared:
                return declared[name]
        return TaskQueue() if name in self._operators else None

    def named_queues(self) -> set[str]:
        """Return the queues that the tasks in the current code declare."""
        found = self.bundles[self.current].manifest if self.current in self.bundles else None
        tables = [found.task_queues] if found else self._task_queues.values()
        return {each.queue for declared in tables for each in declared.values() if each.queue}

    def label_of(self, operator: str) -> str:
        """Return the label that an operator needs, if any."""
        return self._needed.get(operator, "")

    def rate_of(self, operator: str) -> float:
        """Return the most starts per second of an operator, or 0 if it has no limit."""
        return self._rates.get(operator, 0.0)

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

    def on_reservation(self, worker: str, queues: Collection[str]) -> None:
        """Note the queues that a worker is reserved for, if any."""
        self.label_changes += self.reservations.set(worker, queues)

    def on_build(self, worker: str, build: str) -> None:
        """Note a worker's build, or with `NO_BUILD` forget it."""
        if build:
            self.builds[worker] = build
        else:
            self.builds.pop(worker, None)

    def build_of(self, worker: str) -> str:
        """Return a worker's build."""
        return self.builds.get(worker, NO_BUILD)

    @remembered
    def preferring(self, build: str | None, workers: Places) -> Places:
        """Return the workers of a build, or all of them if it has none."""
        if build is None:
            return workers
        return among(workers, lambda id: self.build_of(id) == build) or workers

    def on_pool(self, worker: str, processes: int, operators: Collection[str]) -> None:
        """Take note of the size of a worker's pool, and of the operators in its own code that run there."""
        if (processes, operators) == (self.processes.get(worker), self._pooled_at.get(worker)):
            return
        self.processes[worker] = processes
        self._pooled_at[worker] = operators
        if not processes:
            del self.processes[worker], self._pooled_at[worker]
        pooled = frozenset[str]().union(*self._pooled_at.values())
        if pooled != self._pooled:
            self._pooled = pooled
            self.has_pools = True
            self.label_changes += 1

    def on_pool_group(self, worker: str, group: str = "", concurrency: int = 0) -> None:
        """Note a worker's group, if it has one, and the concurrency that its own application asks for."""
        if former := self.pool_groups.pop(worker, ""):
            del self._concurrency[worker]
            self.group_members[former].remove(worker)
            if not self.group_members[former]:
                del self.group_members[former]
        if group:
            self.pool_groups[worker] = group
            self._concurrency[worker] = concurrency
            self.group_members.setdefault(group, set()).add(worker)

    def group_limit(self, worker: str) -> int:
        """Return how many pool steps a worker's group may run at once, or 0 if there is no such limit."""
        if worker not in self.pool_groups:
            return 0
        manifest = self.bundles[self.current].manifest if self.current in self.bundles else None
        if manifest is None:
            return self._concurrency[worker]
        return manifest.pool.processes if manifest.pool else 0

    @remembered
    def pool_shares(self, workers: Collection[str]) -> dict[str, int]:
        """Return how many processes each worker may use, when each group's limit is divided among these workers."""
        shares = {id: self.processes[id] for id in workers if id in self.processes}
        groups: dict[str, list[str]] = {}
        for id in shares:
            if self.group_limit(id):
                groups.setdefault(self.pool_groups[id], []).append(id)
        for members in groups.values():
            for rank, id in enumerate(sorted(members)):
                share, remainder = divmod(self.group_limit(id), len(members))
                shares[id] = min(shares[id], share + (rank < remainder))
        return shares

    @remembered
    def count_processes(self, label: str, workers: Places) -> int:
        """Return the processes that the workers with a label may use."""
        return sum(self.pool_shares(self.with_label(label, workers)).values())

    @remembered
    def count_threads(self, label: str, workers: Places) -> int:
        """Return the threads of the workers with a label."""
        return sum(self.threads.get(id, 0) for id in self.with_label(label, workers))

    def is_pooled(self, operator: str) -> bool:
        """Return True if an operator needs a process of a pool."""
        return operator in self._pooled

    def is_everywhere(self, operator: str, code: str) -> bool:
        """Return True if a run uses the workers' own code, and all of them list its operator. This is quick."""
        return not code and operator in self._everywhere

    def with_label(self, label: str, workers: Places) -> Places:
        """Return the workers that have a label, or all of several that are separated by spaces."""
        if not label or (label == UNRESERVED and not self.reservations.queues):
            return workers
        for each in label.split():
            workers = self._with_word(each, workers)
        return workers

    @remembered
    def _with_word(self, word: str, workers: Places) -> Places:
        if not word.startswith(UNRESERVED):
            return among(workers, lambda id: word in self.labels.get(id, ()))
        return among(workers, lambda id: self.reservations.serves(id, word.removeprefix(UNRESERVED)))

    def has_operator(self, operator: str, code: str, workers: Places) -> bool:
        """Return True if one of the workers has an operator in that version of the code, and can import it."""
        if not code:
            workers = self._without_broken(operator, workers)
        return self.of(code).all_found((operator,), workers)

    def _without_broken(self, operator: str, workers: Places) -> Places:
        if operator not in self._broken:
            return workers
        return among(workers, lambda id: id not in self._lists or operator not in self._lists[id].unimportable)

    def import_problem(self, operator: str, code: str, workers: Places) -> str:
        """Return the error of an import that may be keeping an operator from one of the workers, if there is one."""
        if code or not self._broken_workers:
            return ""
        problems = (self._lists[id].import_problem(operator) for id in workers if id in self._broken_workers)
        return next(filter(None, problems), "")

    def is_awaited(self, operator: str, call: CallInfo | None, code: str, workers: Places) -> bool:
        """Return True if a durable run waits while the workers lack an operator, and is neither refused nor failed.

        A name that was given as text may be misspelt, but nobody can tell while an import is broken.
        """
        if call is not None and call.vouches_for(operator):
            return True
        return bool(self.import_problem(operator, code, workers))

    def name_of(self, full_name: str, code: str) -> str | None:
        """Return the name under which that version of the code has the task with a `CallInfo.full_name`."""
        manifest = self.bundles[code].manifest if code in self.bundles else None
        for listed in filter(None, [manifest]) if code else self._lists.values():
            if full_name in listed.operators:
                return full_name
            if full_name in listed.aliases:
                return listed.aliases[full_name]
        return None

    def having(self, operator: str, workers: Places) -> Places:
        """Return the workers that have an operator in the current code, and have not failed to import it."""
        if self.current:
            return self.of(self.current).able(operator, workers)
        able = self.able(operator, workers)
        return {id: place for id, place in able.items() if id in self._lists and APP not in self._lists[id].unable}

    def on_unknown(self, worker: str) -> None:
        """Forget a worker's operators."""
        self.on_task_queues(worker, {})
        if self._lists.pop(worker, None):
            self._summarize()

    def _summarize(self) -> None:
        lists = self._lists.values()
        self._everywhere = frozenset.intersection(*(known.classes for known in lists)) if lists else frozenset()
        self._flows = frozenset().union(*(known.flows for known in lists))
        self._failure_hooks = {name: hook for known in lists for name, hook in known.failure_hooks.items()}
        operators = frozenset[str]().union(*(known.operators for known in lists))
        self.label_changes += operators != self._operators
        self._operators = operators
        unlisted = self._durable - operators if len(self._durable) <= MAX_NAMES else ()
        self._summarize_rates()
        self._summarize_sensitive()
        sql_steps = (known.sql_steps for known in lists)
        self._durable = self._flows.union(unlisted, self._failure_hooks, self._rates, *sql_steps)
        self._summarize_broken()

    def _summarize_broken(self) -> None:
        classes = frozenset[str]().union(*(known.unimportable for known in self._lists.values()))
        workers = frozenset(id for id, known in self._lists.items() if known.unimportable or APP in known.unable)
        if (classes, workers) != (self._broken, self._broken_workers):
            self.label_changes += 1
        self._broken = classes
        self._broken_workers = workers

    def _summarize_rates(self) -> None:
        kept = self._rates if len(self._rates) <= MAX_NAMES else {}
        rates = {name: rate for name, rate in kept.items() if name not in self._operators}
        for known in self._lists.values():
            for name, rate in known.rates.items():
                rates[name] = min(rate, rates.get(name, rate))
        self.label_changes += rates != self._rates
        self.has_rates |= bool(rates)
        self._rates = rates

    def _summarize_sensitive(self) -> None:
        listed = frozenset[str]().union(*(known.sensitive for known in self._lists.values()))
        if unlisted := self._listed_sensitive - listed:
            # A worker of an earlier release lists no patterns, which does not mean that they were removed.
            names = {name for id, it in self._lists.items() if id not in self.older_formats for name in it.operators}
            kept = [each for each in unlisted if not any(map(Patterns([each]).match, names))]
            listed = listed.union(kept[:MAX_NAMES])
        self._listed_sensitive = listed
        manifest = self.bundles[self.current].manifest if self.current in self.bundles else None
        self.sensitive = Patterns(listed.union(manifest.sensitive if manifest else ()))

    @remembered
    def able(self, operator: str, workers: Places) -> Places:
        """Return the workers that are not known to lack the operator. Broken ones count only if all are broken."""
        if operator in self._needed:
            workers = self.with_label(self._needed[operator], workers)
        if self.builds and not workers.keys() <= self._lists.keys():  # a newcomer may run another image
            workers = self.able(operator, among(workers, self._lists.__contains__)) or workers
        if operator not in self._everywhere:
            workers = among(workers, lambda id: id not in self._lists or operator in self._lists[id].classes)
        return self._without_broken(operator, workers) or workers

    def is_flow(self, name: str, code: str = "") -> bool | None:
        """Return whether an operator is a flow; None if no worker lists it."""
        if code:
            found = self.bundles[code].manifest if code in self.bundles else None
            return name in found.flows if found and name in found.operators else None
        return name in self._flows if name in self._operators else None

    def failure_hook(self, name: str, code: str) -> str | None:
        """Return the name of an operator's `on_failure`: empty if it has none, and None if no worker lists it."""
        if code:
            found = self.bundles[code].manifest if code in self.bundles else None
            return found.failure_hooks.get(name, "") if found else None
        return self._failure_hooks.get(name, "") if name in self._operators else None

    def needs_ledger(self, names: Collection[str], code: str) -> bool:
        """Return True if a run must be durable, because it has a flow, an SQL step, `on_failure` or a `rate`."""
        if code:
            found = self.bundles[code].manifest if code in self.bundles else None
            kinds = (found.flows, found.sql_steps, found.failure_hooks, found.rates) if found else ()
            return any(name in kind for kind in kinds for name in names)
        return not self._durable.isdisjoint(names)

    @remembered
    def knowing(self, semantics: int, workers: Places) -> Places:
        """Return the workers that know those rules for flows."""
        return among(workers, lambda id: self.semantics.get(id, SEMANTICS) >= semantics)

    @remembered
    def with_flow(self, name: str, code: str, workers: Places) -> list[str]:
        """Return the workers that have a flow."""
        if code:  # if it lacks the flow, the worker's reply parks the run
            return list(self.with_label(self.of(code).label_of(name), self.of(code).modern(workers)))
        return [id for id in workers if (known := self._lists.get(id)) and name in known.flows]

    @property
    def blob_store(self) -> dict[str, object]:
        """The reply to `blobs`. New values are paused while a worker would take a reference for the value itself."""
        return {"location": self.blobs, **({"paused": True} if self.without_blobs else {})}

    def common_semantics(self) -> int:
        """Return the rules for a flow that starts now: the newest that every worker knows."""
        return min([SEMANTICS, *self.semantics.values()])

    @remembered
    def modern(self, workers: Places) -> Places:
        """Return the workers that can execute durable steps."""
        return among(workers, self.threads.__contains__)

    def all_found(self, operators: Collection[str], workers: Places) -> bool:
        """Return True if each operator is known to be at one of the workers."""
        if self._needed and not all(self.with_label(self.label_of(name), workers) for name in operators):
            return False
        if self._everywhere.issuperset(operators) and not self._lists.keys().isdisjoint(workers):
            return True
        return all(self._is_listed(name, workers) for name in set(operators))

    @remembered
    def _is_listed(self, operator: str, workers: Places) -> bool:
        return any(id in self._lists and operator in self._lists[id].classes for id in workers)

    def were_broken(self, operators: Collection[str]) -> bool:
        """Return True if one of the operators was last seen in a broken file. It may be repaired, and be a flow."""
        return not self.current and not self._broken.isdisjoint(operators)

    def missing(self, operators: Iterable[str], workers: Places) -> str | None:
        """Return the first operator that all these workers are known to lack; None without workers."""
        return next((operator for operator in operators if workers and not self.able(operator, workers)), None)

    def hint(self, operator: str, workers: Places) -> str:
        """Return a hint what a client may have meant by an operator that all these workers lack."""
        if (label := self.label_of(operator)) and not self.with_label(label, workers):
            return label_hint(label)
        for id in workers:
            if (known := self._lists.get(id)) and (reason := known.unable.get(operator) or known.unable.get(APP)):
                return reason
        names = {name for id in workers if (known := self._lists.get(id)) for name in known.operators}
        return meant(operator, names)


@define
class BundleCatalog:
    """The operators of one deployment, with the queries of `Catalog`. Workers differ in engines and labels."""

    code: str
    manifest: Manifest | None
    """None if this scheduler has not loaded it; then it may have any operator."""
    _workers: Catalog

    @property
    def revision(self) -> int:
        """That of the workers' catalog."""
        return self._workers.revision

    def label_of(self, operator: str) -> str:
        """Return the label that an operator needs, if any."""
        return self.manifest.labels.get(operator, "") if self.manifest else ""

    def rate_of(self, operator: str) -> float:
        """Return the most starts per second of an operator, or 0 if it has no limit."""
        return self.manifest.rates.get(operator, 0.0) if self.manifest else 0.0

    def is_pooled(self, operator: str) -> bool:
        """Return True if an operator needs a process of a pool."""
        return self.manifest is not None and operator in self.manifest.pooled

    @remembered
    def modern(self, workers: Places) -> Places:
        """Return the workers that can execute this code."""
        able = self._workers.with_runners if self.manifest and self.manifest.app else self._workers.engines
        # A `dida worker` only finishes the runs of former deployments. It is about to be refused if one is current.
        excluded = self._workers.declarations if self.code == self._workers.current else ()
        return among(workers, lambda id: id in able and id not in excluded)

    @remembered
    def able(self, operator: str, workers: Places) -> Places:
        """Return the workers that can execute the operator."""
        found, workers = self.manifest, self._workers.with_label(self.label_of(operator), self.modern(workers))
        if found and operator in found.engines:
            return among(workers, lambda id: found.engines[operator] in self._workers.engines[id])
        return workers if found is None or operator in found.operators or operator in found.classes else {}

    def all_found(self, operators: Collection[str], workers: Places) -> bool:
        """Return True if each operator has a worker."""
        return all(self.able(operator, workers) for operator in set(operators))

    def missing(self, operators: Iterable[str], workers: Places) -> str | None:
        """Return the first operator without a worker; None if none of them takes deployed code."""
        return (
            next((each for each in operators if not self.able(each, workers)), None) if self.modern(workers) else None
        )

    def hint(self, operator: str, workers: Places) -> str:
        """Return what to do about a missing operator."""
        found = self.manifest or Manifest()
        if (label := self.label_of(operator)) and not self._workers.with_label(label, workers):
            return label_hint(label)
        if engine := found.engines.get(operator):
            return f"it needs the engine {engine}: start a worker with --engine {engine}=ADDRESS"
        return found.hints.get(operator) or meant(operator, found.operators, self.code)

    def listing(self, workers: Places) -> list[dict[str, object]]:
        """Return the operators as clients see them."""
        found, rows = self.manifest or Manifest(), []
        for name, file in sorted(found.operators.items()):
            about = {"problem": self.hint(name, workers)} if self.missing([name], workers) else {"file": file}
            able = list(self.able(name, workers))
            rows.append({"operator": name, **about, "workers": able, **found.details.get(name, {})})
        return rows


def meant(name: str, names: Collection[str], code: str = "") -> str:
    """Return a hint which of `names` may have been meant."""
    by_lower = {each.lower(): each for each in sorted(names)}
    longer = [each for lower, each in by_lower.items() if lower.startswith(name.lower())]
    near = longer or [by_lower[each] for each in get_close_matches(name.lower(), by_lower, n=1)]
    if near:
        return f"did you mean {near[0]}?"
    if code:
        return f"deployment {code} does not have it: run dida deploy again, or see dida tasks"
    if not names:
        return "the workers have no tasks: check the modules under [app], or their operators folder (--operators)"
    rest = f" and {len(names) - MAX_SHOWN} more" if len(names) > MAX_SHOWN else ""
    own_first = sorted(names, key=lambda each: (each.startswith(("celery.", "dida.")), each))
    return f"the workers have {', '.join(own_first[:MAX_SHOWN])}{rest}: add its file to their folder, or correct it"
