"""Support for the tests of operators: chains in the process of the test, a storage in memory, workers that die at any
moment.

    from dida.testing import every_crash, run_chain
"""

from dida.testing.chains import (
    Crash,
    Execution,
    NotDeterministic,
    Operators,
    Records,
    execute_chain,
    run_chain,
)
from dida.testing.client import LocalClient, local_client
from dida.testing.crashes import every_crash
from dida.testing.memory import MemoryStorage

__all__ = [
    "Crash",
    "Execution",
    "LocalClient",
    "MemoryStorage",
    "NotDeterministic",
    "Operators",
    "Records",
    "every_crash",
    "execute_chain",
    "local_client",
    "run_chain",
]
