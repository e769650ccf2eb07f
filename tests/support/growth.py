"""Measures every table that some objects can reach, so that a test for leaks need not know the tables."""

import gc
from collections import Counter, deque
from types import FunctionType, ModuleType

from twisted.logger import Logger

CONTAINERS = (dict, list, set, frozenset, tuple, deque)


def table_sizes(*roots):
    """Return the number of entries in all containers, summed by the class and attribute that leads to them."""
    sizes = Counter()
    seen = {}
    queue = deque(("root", root) for root in roots)
    while queue:
        name, value = queue.popleft()
        if id(value) in seen or isinstance(value, type | ModuleType | Logger):
            continue
        seen[id(value)] = value
        kind = type(value)
        if isinstance(value, CONTAINERS):
            sizes[name] += len(value)
        if kind.__module__.startswith("dida.") and not isinstance(value, CONTAINERS):
            slots = [slot for base in kind.__mro__ for slot in getattr(base, "__slots__", ())]
            attributes = [*slots, *getattr(value, "__dict__", ())]
            queue.extend((f"{kind.__name__}.{each}", getattr(value, each, None)) for each in attributes)
        elif isinstance(value, FunctionType):
            queue.extend((name, cell) for cell in value.__closure__ or ())
        else:
            queue.extend((name, each) for each in gc.get_referents(value))
    return sizes
