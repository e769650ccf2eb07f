"""`dida.Needs`: the resources that an operator requires of the Dask or Ray worker that runs it."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping

STANDARD = ("cores", "memory", "gpus")
_ALIASES = {"cpu": "cores", "gpu": "gpus"} | {name: name for name in STANDARD}

Amounts = Mapping[str, float]


class Needs:
    """The ``needs`` of an operator class that has an ``engine``. Functions pass the same arguments to `operator`.

    :param memory: bytes, or a size such as ``"2GB"`` or ``"1.5GiB"``.
    :param resources: amounts of the cluster's named resources.
    :raises TypeError: for an invalid amount.
    """

    def __init__(
        self, *, cores: float = 0, memory: float | str = 0, gpus: float = 0, resources: Amounts | None = None
    ) -> None:
        if not (isinstance(resources or {}, Mapping) and all(isinstance(name, str) for name in resources or ())):
            raise TypeError(f"resources must map names to amounts, as in {{'licence': 1}}, not {resources!r}")
        self.amounts: dict[str, float] = {}
        for name, amount in [("cores", cores), ("memory", _bytes(memory)), ("gpus", gpus), *(resources or {}).items()]:
            if not (isinstance(amount, int | float) and 0 <= amount < math.inf):
                raise TypeError(f"{name} must be a number that is not negative, not {amount!r}")
            if amount:
                self.amounts[canonical(name)] = float(amount)


def _bytes(size: float | str) -> float:
    """Parse a size into bytes. Unlike in node options, GB is decimal, to match Dask's `--memory-limit 2GB`."""
    if not isinstance(size, str):
        return size
    if not (match := re.fullmatch(r"(\d+(?:\.\d+)?) ?(?:([kmgt])(i)?)?b?", size.strip().lower())):
        raise TypeError(f"memory must be bytes or a size such as '2GB', not {size!r}")
    return int(float(match[1]) * (1024 if match[3] else 1000) ** " kmgt".index(match[2] or " "))


def canonical(resource: str) -> str:
    """Return DIDA's name for a cluster's resource: `gpus` for `GPU`."""
    return _ALIASES.get(resource.lower(), resource)


def fits(needed: Amounts, capacity: Amounts) -> bool:
    """Return True if a worker's total capacity covers every needed amount."""
    return all(capacity.get(name, 0) >= amount for name, amount in needed.items())


def shortfall(needed: Amounts, capacities: Collection[Amounts]) -> str:
    """Describe resource needs that no single worker can meet, for an error message."""
    most = {name: max(each.get(name, 0) for each in capacities) for name in needed}
    return _listed(needed) + (" together" if fits(needed, most) else f" (the most is {_listed(most)})")


def _listed(amounts: Amounts) -> str:
    return ", ".join(f"memory={n / 1e9:g}GB" if name == "memory" else f"{name}={n:g}" for name, n in amounts.items())
