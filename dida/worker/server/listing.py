"""The operators that a worker tells schedulers about."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from attrs import evolve, field, frozen

from dida.interfaces import ENGINES
from dida.protocols.wire.deployments import Manifest, label_hint
from dida.protocols.wire.live import NEEDS_UPGRADE
from dida.protocols.wire.options import TaskQueue
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.policy import engine_option, no_engine


@frozen
class OperatorNames:
    """The names of the operators of a folder or an application."""

    operators: dict[str, str]
    """Those that this worker can execute, with their files."""
    classes: list[str]
    """Other classes, which may inherit from an operator elsewhere."""
    unable: dict[str, str]
    """Operators that this worker can't execute as they are, with the reason."""
    hints: dict[str, str]
    """Functions that lack the decorator, with what to do."""
    details: dict[str, dict[str, Any]]
    """The descriptions of functions, if they were asked for."""
    flows: list[str]
    loading: bool = False
    """True if an application is being imported, so that these are the names from before."""
    broken: bool = False
    """True if no step can run, because the import has failed. These are then the names from before too."""
    labels: dict[str, str] = field(factory=dict)
    """The label of each operator that needs one, whether or not this worker has it."""
    pooled: Sequence[str] = ()
    """The operators with `isolation="pool"`."""
    sql_steps: Sequence[str] = ()
    failure_hooks: dict[str, str] = field(factory=dict)
    aliases: dict[str, str] = field(factory=dict)
    task_queues: dict[str, TaskQueue] = field(factory=dict)
    rates: dict[str, float] = field(factory=dict)
    sensitive: Sequence[str] = ()

    def without_rated(self) -> OperatorNames:
        """Return the list for a scheduler that would ignore the operators' rates."""
        reason = f"its {NEEDS_UPGRADE.format('rate')}"
        return evolve(
            self,
            operators={name: file for name, file in self.operators.items() if name not in self.rates},
            unable=self.unable | dict.fromkeys(self.rates, reason),
            rates={},
        )


def names_in_folder(
    folder: OperatorFolder, engines: Collection[str], detail: bool, labels: Collection[str] = ()
) -> OperatorNames:
    """List a folder for a worker with these engines and labels. It reads files, and with `detail` imports them."""
    operators = folder.operators()
    others = sorted(set(folder.defined()) - set(operators))
    needed = folder.labels(operators)
    unable = _without_engine(folder.engines(operators), engines) | _without_label(needed, labels)
    able = {name: file for name, file in operators.items() if name not in unable}
    details = folder.details(able) if detail else {}
    return OperatorNames(
        able,
        others,
        folder.broken() | unable,
        folder.hints(),
        details,
        folder.flows(able),
        labels=needed,
        sql_steps=folder.sql_steps(able),
        failure_hooks=folder.failure_hooks(able),
        pooled=folder.pooled(able),
        task_queues=folder.task_queues(able),
        rates=folder.rates(able),
        sensitive=folder.sensitive(able),
    )


def names_in_manifest(
    found: Manifest, engines: Collection[str], labels: Collection[str], repaired: Collection[str] = ()
) -> OperatorNames:
    """List an application for a worker with these engines and labels.

    An operator with an invalid declaration is listed like one in a file that does not compile, unless it is `repaired`.
    """
    unable = _without_engine(found.engines, engines) | _without_label(found.labels, labels)
    problems = {name: each["problem"] for name, each in found.details.items() if "problem" in each}
    broken = {name: why for name, why in problems.items() if name not in unable and name not in repaired}
    unable |= broken
    able = {name: file for name, file in found.operators.items() if name not in unable}
    return OperatorNames(
        able,
        list(broken),
        unable,
        found.hints,
        {},
        [it for it in found.flows if it in able],
        labels=found.labels,
        sql_steps=found.sql_steps,
        failure_hooks=found.failure_hooks,
        pooled=found.pooled,
        task_queues=found.task_queues,
        aliases=found.aliases,
        rates=found.rates,
        sensitive=found.sensitive,
    )


def _without_label(needed: Mapping[str, str], labels: Collection[str]) -> dict[str, str]:
    return {name: label_hint(label) for name, label in needed.items() if label not in labels}


def _without_engine(needed: Mapping[str, str], engines: Collection[str]) -> dict[str, str]:
    return {
        name: f"it needs {engine_option(engine)}" if engine in ENGINES else f"it {no_engine(engine)}"
        for name, engine in needed.items()
        if engine not in engines
    }
