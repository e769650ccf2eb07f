"""Answers which workers can execute a step, from what they have offered (`dida.scheduler.executions.offers`).

A worker that has not reported may have any operator. The scheduler uses the answers to choose workers, and to refuse or
hold back runs whose operators every worker lacks. What the code itself declares is in
`dida.scheduler.executions.declared_code`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from difflib import get_close_matches

from attrs import define

from dida.protocols.wire.app import APP
from dida.protocols.wire.deployments import Manifest, label_hint
from dida.protocols.wire.runs import CallInfo
from dida.scheduler.executions.declared_code import DeclaredCode
from dida.scheduler.executions.fleet import Places, among, remembered
from dida.scheduler.executions.offers import Offers
from dida.scheduler.executions.reservations import UNRESERVED

MAX_SHOWN = 10
"""The most operator names that are listed in the error message for an unknown operator."""
NO_BUILD = ""
"""Stands for the build of a worker that reports none."""


class Catalog:
    """Tells which workers can execute an operator from their locally installed code.

    For deployed code, use the catalog that `of` returns.
    """

    code = ""
    """The deployment version that this catalog describes. It is empty, which stands for the workers' local code."""

    def __init__(self, declared: DeclaredCode | None = None) -> None:
        """Create an empty catalog.

        If `declared` is given, task declarations come from it, instead of from workers and deployments.
        """
        self.offers = Offers(declared)
        self.declared = self.offers.declared
        self.blobs = ""
        """The location of the blob store (`dida.blobs.store`); empty if there is none."""

    def of(self, code: str) -> Catalog | BundleCatalog:
        """Return the catalog for runs that are pinned to that deployment."""
        return BundleCatalog(code, self.declared.bundles.get(code), self) if code else self

    def build_of(self, worker: str) -> str:
        """Return a worker's build."""
        return self.offers.builds.get(worker, NO_BUILD)

    @remembered
    def preferring(self, build: str | None, workers: Places) -> Places:
        """Return the workers that run `build`, or all the workers if none does."""
        if build is None:
            return workers
        return among(workers, lambda id: self.build_of(id) == build) or workers

    def group_limit(self, worker: str) -> int:
        """Return how many pool steps a worker's group may run at once, or 0 if there is no such limit."""
        if worker not in self.offers.pool_groups:
            return 0
        manifest = self.declared.bundles.get(self.declared.current)
        if manifest is None:
            return self.offers.concurrency[worker]
        return manifest.pool.processes if manifest.pool else 0

    @remembered
    def pool_shares(self, workers: Collection[str]) -> dict[str, int]:
        """Return how many pool processes each worker may use.

        Some workers form a group with a shared limit. That limit is divided among the group's members in `workers`.
        """
        shares = {id: self.offers.processes[id] for id in workers if id in self.offers.processes}
        groups: dict[str, list[str]] = {}
        for id in shares:
            if self.group_limit(id):
                groups.setdefault(self.offers.pool_groups[id], []).append(id)
        for members in groups.values():
            for rank, id in enumerate(sorted(members)):
                share, remainder = divmod(self.group_limit(id), len(members))
                shares[id] = min(shares[id], share + (rank < remainder))
        return shares

    @remembered
    def count_processes(self, label: str, workers: Places) -> int:
        """Return how many pool processes the workers with the given label may use in total."""
        return sum(self.pool_shares(self.with_label(label, workers)).values())

    @remembered
    def count_threads(self, label: str, workers: Places) -> int:
        """Return the total thread count of the workers with the given label."""
        return sum(self.offers.threads.get(id, 0) for id in self.with_label(label, workers))

    def is_everywhere(self, operator: str, code: str) -> bool:
        """Return True if every worker's operator list has the operator. This is a quick check.

        It covers only the workers' own code, so it returns False if `code` names a deployment.
        """
        return not code and operator in self.offers.everywhere

    def with_label(self, label: str, workers: Places) -> Places:
        """Return the workers that have a label. If `label` lists several, separated by spaces, they must have all."""
        if not label or (label == UNRESERVED and not self.offers.reservations.queues):
            return workers
        for each in label.split():
            workers = self._with_word(each, workers)
        return workers

    @remembered
    def _with_word(self, word: str, workers: Places) -> Places:
        if not word.startswith(UNRESERVED):
            return among(workers, lambda id: word in self.offers.labels.get(id, ()))
        return among(workers, lambda id: self.offers.reservations.serves(id, word.removeprefix(UNRESERVED)))

    def has_operator(self, operator: str, code: str, workers: Places) -> bool:
        """Return True if one of the workers has an operator in that version of the code, and can import it."""
        if self.declared.is_pending(operator, code):
            return False
        if not code:
            workers = self._without_broken(operator, workers)
        return self.of(code).all_found((operator,), workers)

    def _without_broken(self, operator: str, workers: Places) -> Places:
        if operator not in self.offers.broken:
            return workers
        lists = self.offers.lists
        return among(workers, lambda id: id not in lists or operator not in lists[id].unimportable)

    def import_problem(self, operator: str, code: str, workers: Places) -> str:
        """Return an import error that may explain why one of the workers lacks an operator, or an empty string."""
        broken = () if code or not self.offers.broken_workers else self.offers.broken_workers.intersection(workers)
        problems = (self.offers.lists[id].import_problem(operator) for id in sorted(broken))
        return next(filter(None, problems), "") or self.declared.listed(operator, code).problem

    def is_awaited(self, operator: str, call: CallInfo | None, code: str, workers: Places) -> bool:
        """Return True if a durable run should wait for an operator that the workers lack.

        A run does not wait if the operator was named by a string that may be a typo. It does wait while an import is
        failing, because a typo cannot be recognized then. Callers have further reasons to let a run wait.
        """
        if call is not None and call.vouches_for(operator):
            return True
        if self.declared.is_pending(operator, code):
            lacks_engine = self.of(code).missing([operator], workers) and not self.declared.spec(operator, code).label
            return not lacks_engine
        return bool(self.import_problem(operator, code, workers))

    def having(self, operator: str, workers: Places) -> Places:
        """Return the workers that have an operator in the current code, and have not failed to import it."""
        if self.declared.current:
            return self.of(self.declared.current).able(operator, workers)
        able = self.able(operator, workers)
        lists = self.offers.lists
        return {id: place for id, place in able.items() if id in lists and APP not in lists[id].unable}

    @remembered
    def able(self, operator: str, workers: Places) -> Places:
        """Return the workers that may be able to execute an operator.

        A worker must have the label that the operator requires, and not be known to lack the operator. These workers
        are returned only as a last resort:

        - Workers that have failed to import the operator.
        - Workers that have not listed their operators, if any worker reports a build (image version).
        """
        workers = self.with_label(self.declared.spec(operator, "").label, workers)
        lists = self.offers.lists
        if self.offers.builds and not workers.keys() <= lists.keys():  # a newcomer may run another image
            workers = self.able(operator, among(workers, lists.__contains__)) or workers
        if operator not in self.offers.everywhere:
            workers = among(workers, lambda id: id not in lists or operator in lists[id].classes)
        return self._without_broken(operator, workers) or workers

    @remembered
    def with_flow(self, name: str, code: str, workers: Places) -> list[str]:
        """Return the workers that have a flow."""
        if code:  # if it lacks the flow, the worker's reply parks the run
            return list(self.with_label(self.declared.spec(name, code).label, self.of(code).offering(workers)))
        return [id for id in workers if (known := self.offers.lists.get(id)) and name in known.flows]

    @property
    def blob_store(self) -> dict[str, object]:
        """The reply to `blobs`."""
        return {"location": self.blobs}

    @remembered
    def offering(self, workers: Places) -> Places:
        """Return the workers that have sent their offer, which a durable step needs."""
        return among(workers, self.offers.threads.__contains__)

    def all_found(self, operators: Collection[str], workers: Places) -> bool:
        """Return True if, for each of the `operators`, one of the `workers` is known to have it."""
        labels = (self.declared.spec(name, "").label for name in operators)
        if self.declared.has_labels and not all(self.with_label(label, workers) for label in labels):
            return False
        if self.offers.everywhere.issuperset(operators) and not self.offers.lists.keys().isdisjoint(workers):
            return True
        return all(self._is_listed(name, workers) for name in set(operators))

    @remembered
    def _is_listed(self, operator: str, workers: Places) -> bool:
        return any(id in self.offers.lists and operator in self.offers.lists[id].classes for id in workers)

    def were_broken(self, operators: Collection[str]) -> bool:
        """Return True if one of the operators was last seen in a file that cannot be imported.

        The file may have been repaired since, and the operator may then turn out to be a flow. While a deployment is
        current, the result is False.
        """
        return not self.declared.current and not self.offers.broken.isdisjoint(operators)

    def missing(self, operators: Iterable[str], workers: Places) -> str | None:
        """Return the first operator that none of the `workers` can execute, because they lack it or its label.

        Return None if there is no such operator, or if `workers` is empty.
        """
        return next((operator for operator in operators if workers and not self.able(operator, workers)), None)

    def hint(self, operator: str, workers: Places) -> str:
        """Return a hint for the user about an operator that all these workers lack: why, or which name may be meant."""
        if (label := self.declared.spec(operator, "").label) and not self.with_label(label, workers):
            return label_hint(label)
        lists = self.offers.lists
        for id in workers:
            if (known := lists.get(id)) and (reason := known.unable.get(operator) or known.unable.get(APP)):
                return reason
        names = {name for id in workers if (known := lists.get(id)) for name in known.operators}
        return meant(operator, names)


@define
class BundleCatalog:
    """Answers which workers can execute what, for one deployment. It is the counterpart of `Catalog`.

    All workers get the same deployed code, so they differ only in their engines and labels.
    """

    code: str
    manifest: Manifest | None
    """The deployment's manifest. It is None until loaded, and the deployment may then have any operator."""
    _workers: Catalog

    @property
    def offers(self) -> Offers:
        """The workers' offers. Cached answers are valid until their `revision` changes."""
        return self._workers.offers

    @remembered
    def offering(self, workers: Places) -> Places:
        """Return the workers that can execute this code."""
        able = self._workers.offers.threads
        declared = self._workers.declared
        # A `dida worker` only finishes the runs of former deployments. It is about to be refused if one is current.
        excluded = declared.declarations if self.code == declared.current else ()
        return among(workers, lambda id: id in able and id not in excluded)

    @remembered
    def able(self, operator: str, workers: Places) -> Places:
        """Return the workers that can execute the operator."""
        found, spec = self.manifest, self._workers.declared.spec(operator, self.code)
        workers = self._workers.with_label(spec.label, self.offering(workers))
        if spec.engine:
            return among(workers, lambda id: spec.engine in self._workers.offers.engines[id])
        return workers if found is None or operator in found.operators or operator in found.classes else {}

    def all_found(self, operators: Collection[str], workers: Places) -> bool:
        """Return True if each operator has a worker."""
        return all(self.able(operator, workers) for operator in set(operators))

    def missing(self, operators: Iterable[str], workers: Places) -> str | None:
        """Return the first operator that none of the `workers` can execute.

        Return None if there is no such operator, or if none of the workers can run this deployment at all.
        """
        return (
            next((each for each in operators if not self.able(each, workers)), None) if self.offering(workers) else None
        )

    def hint(self, operator: str, workers: Places) -> str:
        """Return what to do about a missing operator."""
        found, spec = self.manifest or Manifest(), self._workers.declared.spec(operator, self.code)
        if spec.label and not self._workers.with_label(spec.label, workers):
            return label_hint(spec.label)
        if engine := spec.engine:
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


STOCK_OPERATORS = frozenset(
    f"{name}Operator" for name in ("Add", "UpdateAndChain", "Increment", "Counter", "Reader", "Writer", "Wait", "Login")
)
STOCK_HINT = (
    "it is a stock operator, and the workers' own code takes the place of those: copy them with"
    """ cp "$(python -c 'import dida; print(dida.__path__[0])')"/stock/operators/*.py operators"""
)


def meant(name: str, names: Collection[str], code: str = "") -> str:
    """Return a hint for an unknown operator name: the closest of `names`, or else advice on what to check."""
    if name in STOCK_OPERATORS and name not in names:
        return STOCK_HINT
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
