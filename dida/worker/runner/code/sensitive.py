"""Matches an application's operators against the patterns of the `[app] sensitive` setting."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dida.functions.definition import Definition, Target
from dida.protocols.wire.app import APP
from dida.protocols.wire.sensitive import Patterns


def _names_of(name: str, target: Target) -> list[str]:
    """Return the names under which a `sensitive` pattern can match an operator, such as `module.function`."""
    defined = target.function if isinstance(target, Definition) else target
    task = getattr(target, "task", None) if isinstance(target, Definition) else None
    return [name, f"{defined.__module__}.{defined.__name__}", str(getattr(task, "name", name))]


def is_named(patterns: Iterable[str], name: str, target: Target) -> bool:
    """Return True if one of the patterns matches the operator."""
    return any(map(Patterns(patterns).match, _names_of(name, target)))


def unmatched(patterns: Iterable[str], targets: Mapping[str, Target]) -> list[str]:
    """Return a warning for each pattern that matches no operator."""
    return [
        f"{APP} sensitive: {pattern!r} matches no operator or task: compare it with dida tasks"
        for pattern in patterns
        if not any(is_named([pattern], name, target) for name, target in targets.items())
    ]
