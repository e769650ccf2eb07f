"""Runs operators and flows inside a test's process, with in-memory storage and simulated worker crashes.

    from dida.testing import every_crash, local_client

`debugging` runs steps in the same way for `dida debug`. Read `client` first.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

_NAMES = {
    "chains": "Crash Execution NotDeterministic Operators Records execute_chain run_chain",
    "client": "LocalClient local_client",
    "crashes": "every_crash",
    "memory": "MemoryStorage",
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names.split()}

if TYPE_CHECKING:
    from dida.testing.chains import Crash as Crash
    from dida.testing.chains import Execution as Execution
    from dida.testing.chains import NotDeterministic as NotDeterministic
    from dida.testing.chains import Operators as Operators
    from dida.testing.chains import Records as Records
    from dida.testing.chains import execute_chain as execute_chain
    from dida.testing.chains import run_chain as run_chain
    from dida.testing.client import LocalClient as LocalClient
    from dida.testing.client import local_client as local_client
    from dida.testing.crashes import every_crash as every_crash
    from dida.testing.memory import MemoryStorage as MemoryStorage
else:
    __all__ = list(_MODULES)


def __getattr__(name: str) -> Any:
    """Import a public name on first use."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return [*{*globals(), *_MODULES}]
