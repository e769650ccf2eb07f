"""What each worker has offered in its reply to `operators`, and how long the scheduler relies on it.

An offer has four parts, which are dropped at different events:

| part | dropped by | why not earlier |
| --- | --- | --- |
| the list of operators | `on_no_reply`, `on_connected` | |
| code: specs, threads, labels, engines, build | `on_connected` | a slow worker is still the same process |
| the ledger format | `on_absent` | the ledger's format would rise while an old worker restarts |
| role: reservation, pool, declarations, loading | `forget` | a reserved worker would get other work when it returns |

`dida.scheduler.server.workers` decides when those events happen. `dida.scheduler.executions.catalog` answers questions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, TypeVar

from attrs import frozen
from msgspec import UNSET

from dida.errors import BadRequest, plain
from dida.protocols.wire.app import APP
from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.live import PREVIOUS_FORMAT
from dida.protocols.wire.offers import EMPTY_OFFER, WorkerOffer
from dida.protocols.wire.periodic import Periodic
from dida.protocols.wire.specs import NO_OPTIONS
from dida.scheduler.executions.declared_code import MAX_NAMES, DeclaredCode, OwnCode
from dida.scheduler.executions.reservations import Reservations

T = TypeVar("T")


@frozen
class OperatorList:
    """The operator names that one worker has found in its own code."""

    operators: frozenset[str]
    """The names that the worker lists as operators."""
    classes: frozenset[str]
    """The names in `operators`, plus the worker's other classes that may turn out to be operators."""
    unable: Mapping[str, str]
    """Operators that the worker can't execute, with the reasons."""
    flows: frozenset[str]
    unimportable: frozenset[str]
    """The classes that the worker lists but cannot import.

    A class's file may not compile, or its declaration may be invalid. Or the application no longer loads, and the names
    date from before that.
    """

    def import_problem(self, operator: str) -> str:
        """Return an import error that may explain why this worker lacks an operator, or an empty string."""
        if APP in self.unable:
            return self.unable[APP]
        return self.unable.get(operator, "") if operator in self.unimportable else ""


class Offers:
    """What all workers have offered, in tables by worker id. Only the `on_*` methods and `forget` change the tables.

    A changed table is replaced, so read it anew instead of holding a reference.
    """

    def __init__(self, declared: DeclaredCode | None = None) -> None:
        self.revision = 0
        """A counter that grows when an offer or a deployment changes.

        Each increase invalidates the answers that a `Fleet` has cached.
        """
        self.label_changes = 0
        """A counter that grows when the operators or their specs change.

        It also grows when the set of reserved, loading or broken workers changes.
        """
        self.declared = declared or DeclaredCode(self._on_specs)
        self.latest: Mapping[str, WorkerOffer] = {}
        """Each worker's last offer. An entry is dropped when any other event about the worker raises `revision`."""

        # The lists of operators, and their summaries.
        self.lists: Mapping[str, OperatorList] = {}
        """The operator list of each worker. A worker without a list may have any operator."""
        self.everywhere: frozenset[str] = frozenset()
        """The classes that are in every worker's list. This is a fast path, since most are, and every run checks."""
        self.broken: frozenset[str] = frozenset()
        """The classes that some worker lists, but cannot import."""
        self.broken_workers: frozenset[str] = frozenset()
        """The workers that report a failed import."""
        self.ever: frozenset[str] = frozenset()
        """The operators that any worker has listed, up to MAX_NAMES. No event drops them."""
        self._operators: frozenset[str] = frozenset()

        # The code. Its specs are in `declared`.
        self.threads: Mapping[str, int] = {}
        """The threads of each worker that has sent its offer."""
        self.labels: Mapping[str, Collection[str]] = {}
        self.engines: Mapping[str, Collection[str]] = {}
        self.builds: Mapping[str, str] = {}
        """The build of each worker that reports one. Such a worker's code never changes."""

        # The release.
        self.formats: Mapping[str, int] = {}
        """The newest ledger format that each worker supports."""

        # The role. Its queues and schedules are in `declared`.
        self.reservations = Reservations()
        self.processes: Mapping[str, int] = {}
        """The size of each worker's pool."""
        self.pool_groups: Mapping[str, str] = {}
        """The group of each worker that shares its application's concurrency with others on its machine."""
        self.concurrency: Mapping[str, int] = {}
        """For each worker in a pool group, the concurrency that its own application asks for."""
        self.group_members: Mapping[str, frozenset[str]] = {}
        """The workers of each group."""
        self.loading: frozenset[str] = frozenset()
        """The workers that are importing their own application, and so may have more operators than they list."""

    # --- events ---------------------------------------------------------------------------------

    def on_offer(self, worker: str, offer: WorkerOffer) -> list[str]:
        """Record a worker's whole offer. Return a description of each invalid part, which is left out.

        Each named queue is a part of its own. The task specs, sensitive names and aliases form one part.
        """
        if offer != self.latest.get(worker):
            self.revision += 1
            self.latest = _with_entry(self.latest, worker, offer)

        problems: list[str] = []
        self.on_format(worker, offer.format)
        self._set_code(worker, offer, problems)
        self._set_role(worker, offer, problems)
        return problems

    def on_no_reply(self, worker: str) -> None:
        """Drop the operator list of a worker that has not answered in time, since the list may be outdated.

        A file may have been added to the worker's code. The list is retained if the worker runs a fixed image (a
        *build*).
        """
        self._invalidate(worker)
        if worker not in self.builds:  # an image cannot change
            self._set_list(worker, None)

    def on_connected(self, worker: str) -> None:
        """Forget the operators and code of a worker that has reconnected, since it may be a new process."""
        self._invalidate(worker)
        self._drop_code(worker)

    def on_format(self, worker: str, format: int) -> None:
        """Record the newest ledger format that a worker supports."""
        self.formats = _with_entry(self.formats, worker, max(PREVIOUS_FORMAT, format))

    def on_absent(self, worker: str) -> None:
        """Forget the ledger format of a long-absent worker, so that it no longer holds a newer one back."""
        self.formats = _with_entry(self.formats, worker, None)

    def forget(self, worker: str) -> None:
        """Drop all parts of a worker's offer."""
        self._invalidate(worker)
        self.on_absent(worker)
        self._drop_role(worker)
        self._drop_code(worker)

    def _invalidate(self, worker: str) -> None:
        self.latest = _with_entry(self.latest, worker, None)
        self.revision += 1

    def _on_specs(self) -> None:
        self.revision += 1
        self.label_changes += 1

    # --- the code -------------------------------------------------------------------------------

    def _set_code(self, worker: str, offer: WorkerOffer, problems: list[str]) -> None:
        code = _valid(problems, lambda: own_code_in(offer, problems))
        self._set_operators(worker, offer, code or OwnCode({}))

        self.threads = _with_entry(self.threads, worker, offer.threads)
        self.engines = _with_entry(self.engines, worker, offer.engines)
        self.labels = _with_entry(self.labels, worker, offer.labels)
        self.builds = _with_entry(self.builds, worker, offer.build or None)

    def _drop_code(self, worker: str) -> None:
        self._drop_operators(worker)
        self.threads = _with_entry(self.threads, worker, None)
        self.engines = _with_entry(self.engines, worker, None)
        self.labels = _with_entry(self.labels, worker, None)
        self.builds = _with_entry(self.builds, worker, None)

    def _set_operators(self, worker: str, offer: WorkerOffer, code: OwnCode) -> None:
        operators = frozenset(offer.operators)
        classes = operators.union(offer.classes)
        if len(classes) > MAX_NAMES:
            self._drop_operators(worker)
            return

        if len(self.ever) < MAX_NAMES and not operators <= self.ever:
            self.ever |= operators
        specs = {**dict.fromkeys(offer.operators, NO_OPTIONS), **code.specs}
        self.declared.on_report(worker, code._replace(specs=specs))

        unable = offer.hints | offer.unable
        flows = frozenset(name for name, spec in code.specs.items() if spec.is_flow and name in operators)
        unimportable = classes if offer.broken else classes.intersection(unable).difference(operators)
        self._set_list(worker, OperatorList(operators, classes, unable, flows, unimportable))

    def _drop_operators(self, worker: str) -> None:
        self._set_list(worker, None)
        self.declared.on_report(worker, None)

    def _set_list(self, worker: str, listed: OperatorList | None) -> None:
        if listed != self.lists.get(worker):
            self.lists = _with_entry(self.lists, worker, listed)
            self._summarize_operators()
            self._summarize_broken()

    def _summarize_operators(self) -> None:
        lists = self.lists.values()
        self.everywhere = frozenset.intersection(*(known.classes for known in lists)) if lists else frozenset()
        operators = frozenset[str]().union(*(known.operators for known in lists))
        if operators != self._operators:
            self.label_changes += 1
        self._operators = operators

    def _summarize_broken(self) -> None:
        classes = frozenset[str]().union(*(known.unimportable for known in self.lists.values()))
        workers = frozenset(id for id, known in self.lists.items() if known.unimportable or APP in known.unable)
        if (classes, workers) != (self.broken, self.broken_workers):
            self.label_changes += 1
        self.broken = classes
        self.broken_workers = workers

    # --- the role -------------------------------------------------------------------------------

    def _set_role(self, worker: str, offer: WorkerOffer, problems: list[str]) -> None:
        if offer.loading != (worker in self.loading):
            self.loading = _with_member(self.loading, worker, offer.loading)
            self.label_changes += 1
        if self.reservations.set(worker, offer.queues):
            self.label_changes += 1
        self._set_pool(worker, offer)
        self._set_declarations(worker, offer, problems)

    def _drop_role(self, worker: str) -> None:
        self._set_role(worker, EMPTY_OFFER, [])

    def _set_pool(self, worker: str, offer: WorkerOffer) -> None:
        self.processes = _with_entry(self.processes, worker, offer.processes or None)

        if former := self.pool_groups.get(worker):
            others = self.group_members[former] - {worker}
            self.group_members = _with_entry(self.group_members, former, others or None)
            self.pool_groups = _with_entry(self.pool_groups, worker, None)
            self.concurrency = _with_entry(self.concurrency, worker, None)

        if group := offer.pool_group:
            others = self.group_members.get(group, frozenset())
            self.group_members = _with_entry(self.group_members, group, others | {worker})
            self.pool_groups = _with_entry(self.pool_groups, worker, group)
            self.concurrency = _with_entry(self.concurrency, worker, offer.concurrency)

    def _set_declarations(self, worker: str, offer: WorkerOffer, problems: list[str]) -> None:
        declared, periodic = None, None
        if offer.declares is not UNSET:
            declared = _valid(problems, lambda: structure(offer.declares, Declaration, "invalid queues or schedules"))
            declared = declared or Declaration()  # it is a `dida worker` all the same
        if offer.periodic is not UNSET:
            periodic = _valid(problems, lambda: structure(offer.periodic, Periodic, "invalid periodic tasks"))
        self.declared.on_declarations(worker, declared, periodic)


def own_code_in(offer: WorkerOffer, problems: list[str] | None = None) -> OwnCode:
    """Return what an offer says about the worker's code, without its invalid queues. Raises BadRequest."""

    def valid(queues: Collection[Any]) -> tuple[ChangeQueue, ...]:
        noted = [] if problems is None else problems
        found = (_valid(noted, partial(structure, each, ChangeQueue, "an invalid queue")) for each in queues)
        return tuple(each for each in found if each is not None)

    tables = offer.spec_tables()
    queues, others = valid(offer.named_queues), valid(offer.other_queues)
    specs = tables.read(offer.operators)
    return OwnCode(specs, frozenset(tables.sensitive), offer.aliases, queues, other_queues=others)


def _valid(problems: list[str], read: Callable[[], T]) -> T | None:
    """Return the field of an offer that `read` parses. If it is invalid, add to `problems` and return None."""
    try:
        return read()
    except BadRequest as problem:
        problems.append(plain(problem))
        return None


def _with_entry(table: Mapping[str, T], key: str, value: T | None) -> Mapping[str, T]:
    """Return `table` with `key` set to `value`, or removed if `value` is None. It is copied only if that changes it."""
    if table.get(key) == value:
        return table
    changed = dict(table)
    if value is None:
        del changed[key]
    else:
        changed[key] = value
    return changed


def _with_member(workers: frozenset[str], worker: str, is_member: bool) -> frozenset[str]:
    """Return `workers` with `worker` added or removed, as `is_member` says. It is copied only if that changes it."""
    if is_member == (worker in workers):
        return workers
    return workers ^ {worker}
