"""Task specs (the options of a task that the cluster must know): their wire format, and how workers' reports merge.

To add an option, give `TaskSpec` a field whose default means "not set" (docs/contributors/extend.md).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from msgspec import Struct, to_builtins
from msgspec.structs import asdict, replace

from dida.protocols.wire.grammar import structure


class TaskSpec(Struct, frozen=True, omit_defaults=True):
    """The options of one task, operator or flow. A durable run starts only once its spec is complete."""

    is_complete: bool = True
    """False if the task is invalid, or must still be imported to learn all its options.

    The spec then has only what the source text shows. For some tasks, that text is enough for a complete spec.
    """
    problem: str = ""
    """Why the spec stays incomplete, if a worker has tried to import the task."""
    is_flow: bool = False
    is_sql_step: bool = False
    is_pooled: bool = False
    label: str = ""
    engine: str = ""
    queue: str = ""
    priority: int | None = None
    rate: float = 0.0
    """The most starts per second."""
    on_failure: str = ""
    sensitive: bool = False

    @property
    def needs_ledger(self) -> bool:
        """True if the task's runs are always durable."""
        return bool(self.is_flow or self.is_sql_step or self.on_failure or self.rate)


Specs = Mapping[str, TaskSpec]
NO_OPTIONS = TaskSpec()


def merged(reports: Iterable[Specs]) -> dict[str, TaskSpec]:
    """Return one spec for each name, given the reports of workers from the oldest to the newest."""
    found: dict[str, TaskSpec] = {}
    for specs in reports:
        for name, spec in specs.items():
            older = found.setdefault(name, spec)
            if older != spec:
                found[name] = _merged(older, spec)
    return found


def _merged(older: TaskSpec, newer: TaskSpec) -> TaskSpec:
    """Merge two specs of one task.

    If only one of them is complete, that one wins. Otherwise the result has the options that either spec sets. Where
    both set an option, the newer value wins, except that the lower `rate` does. The queue and the priority count as one
    option.
    """
    if older.is_complete != newer.is_complete:
        return older if older.is_complete else newer
    options = {name: value for name, value in asdict(newer).items() if value != getattr(NO_OPTIONS, name)}
    if older.rate and newer.rate:
        options["rate"] = min(older.rate, newer.rate)
    if newer.queue or newer.priority is not None:
        options |= {"queue": newer.queue, "priority": newer.priority}
    return replace(older, **options)


class SpecTables(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """Specs as they are sent and stored, with one table per option. Old manifests lack `more_specs`."""

    flows: tuple[str, ...] = ()
    sql_steps: tuple[str, ...] = ()
    pooled: tuple[str, ...] = ()
    sensitive: tuple[str, ...] = ()
    """The names of the sensitive tasks, and the name patterns that the project's `[app]` settings mark as sensitive."""
    labels: dict[str, str] = {}
    engines: dict[str, str] = {}
    rates: dict[str, float] = {}
    failure_hooks: dict[str, str] = {}
    task_queues: dict[str, tuple[str, int | None]] = {}
    more_specs: dict[str, TaskSpec] = {}
    """The specs that the per-option tables cannot express."""

    def read(self, operators: Collection[str]) -> dict[str, TaskSpec]:
        """Convert the tables to a spec for each operator.

        `operators` are the operators that the sender of the tables can execute. For any other operator, the sender may
        know only the worker label that it needs.
        """
        options: dict[str, dict[str, Any]] = {name: {} for name in operators}
        for table, field in _FLAGS.items():
            for name in getattr(self, table):
                if name in operators:
                    options[name][field] = True
        for name, (queue, priority) in self.task_queues.items():
            options.setdefault(name, {}).update(queue=queue, priority=priority)
        for table, field in _VALUES.items():
            for name, value in getattr(self, table).items():
                options.setdefault(name, {"is_complete": False})[field] = value
        return {name: TaskSpec(**each) if each else NO_OPTIONS for name, each in options.items()} | self.more_specs


_FLAGS = {"flows": "is_flow", "sql_steps": "is_sql_step", "pooled": "is_pooled", "sensitive": "sensitive"}
_VALUES = {"labels": "label", "engines": "engine", "rates": "rate", "failure_hooks": "on_failure"}
_IN_REPLY = {name: "on" if name == "labels" else name for name in SpecTables.__struct_fields__ if name != "engines"}
"""Maps each table of `SpecTables` to its field in a worker's reply.

`labels` is renamed and `engines` is left out, because the reply uses those names for the worker's own labels and
engines.
"""


def tables_of(specs: Specs, operators: Collection[str], patterns: Iterable[str] = ()) -> dict[str, Any]:
    """Convert specs to the fields of a `SpecTables`. This is the inverse of `SpecTables.read`."""
    tables: dict[str, Any] = {}
    for table, field in _FLAGS.items():
        tables[table] = tuple(name for name, spec in specs.items() if getattr(spec, field))
    tables["sensitive"] = tuple(dict.fromkeys([*patterns, *tables["sensitive"]]))
    for table, field in _VALUES.items():
        tables[table] = {name: getattr(spec, field) for name, spec in specs.items() if getattr(spec, field)}
    queued = {name: (spec.queue, spec.priority) for name, spec in specs.items()}
    tables["task_queues"] = {name: pair for name, pair in queued.items() if pair != ("", None)}

    expressed = SpecTables(**tables).read(operators)
    return tables | {"more_specs": {name: spec for name, spec in specs.items() if expressed.get(name) != spec}}


def reply_fields(specs: Specs, operators: Collection[str], patterns: Iterable[str]) -> dict[str, Any]:
    """Convert specs to fields of a worker's reply to `operators`.

    The compute engine that a task needs is left out. The reply already lists the operators whose engine is missing.
    """
    specs = {name: replace(spec, engine="") if spec.engine else spec for name, spec in specs.items()}
    specs = {name: spec for name, spec in specs.items() if name in operators or spec != NO_OPTIONS}
    tables = tables_of(specs, operators, patterns)
    return {field_name: to_builtins(tables[name]) for name, field_name in _IN_REPLY.items()}


def tables_in_reply(fields: Mapping[str, Any]) -> SpecTables:
    """Reverse `reply_fields`. Raises BadRequest."""
    tables = {name: fields[field_name] for name, field_name in _IN_REPLY.items() if field_name in fields}
    return structure(tables, SpecTables, "invalid tasks")
