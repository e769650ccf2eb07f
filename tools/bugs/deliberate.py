"""A deliberate bug that patches behaviour at run time. The product knows nothing of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from unittest import mock

from attrs import field, frozen

from tools.sweeps.simulator.scenario import Simulation

Patch = tuple[Any, str, Any]

QUIET = {
    "replicas": "3",
    "membership": "available",
    "all_to_all": "16",
    "max_waiting": "10000",
    "max_versions": "100000",
    "session_ttl": "3600",
    "armed": "none",
    **dict.fromkeys(("groups", "keys", "clients", "write_concern"), "1"),
    **dict.fromkeys(("disks", "deletes", "wire", "partitions"), "no"),
    **dict.fromkeys(("runs", "max_memory", "gossip_delay", "late", "reset", "stray", "odd"), "0"),
    **dict.fromkeys(("crash", "pause", "clog", "cut", "turn", "stop", "full", "slow", "outage"), "100"),
}
"""A cheap plan without faults. A bug that needs a rare interleaving adds only the faults that lead to it."""


def around(owner: Any, name: str, wrapper: Callable[..., Any]) -> tuple[Patch]:
    """Return the patch that calls `wrapper` with the original function and its arguments."""
    original = getattr(owner, name)
    return ((owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options)),)


def _without_rare_options(plan: Mapping[str, str]) -> Mapping[str, str]:
    """Most rare options let two sides go on, which excuses what a bug would show."""
    return {"rare": "no", "starved": "no", **plan}


@frozen
class Bug:
    """What is broken, in words, and how: attributes of the code and what they are for the time being."""

    name: str
    patches: tuple[Patch, ...]
    plan: Mapping[str, str] = field(factory=dict, converter=_without_rare_options)
    """The part of the plan that is the same for all its seeds, where few seeds draw it: fields as text."""
    simulation: type[Simulation] = Simulation

    @contextmanager
    def in_force(self) -> Iterator[None]:
        held = [mock.patch.object(where, what, value) for where, what, value in self.patches]
        for each in held:
            each.start()
        try:
            yield
        finally:
            for each in reversed(held):
                each.stop()
