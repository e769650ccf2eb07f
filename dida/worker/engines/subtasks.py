"""Lets a step that runs in a child of a Dask or Ray process submit subtasks, or tells it why it cannot.

Dask's `worker_client` and `get_client` work only in the process of a Dask worker. In the child they are replaced by
functions that connect to the same scheduler, and that let the parent give up its thread meanwhile.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from io import BytesIO
from threading import Lock
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn

_WORKER_ATTRIBUTES = ("address", "id", "name", "local_directory")
_IMPORT_ATTRIBUTES = ("__name__", "__spec__", "__loader__", "__builtins__")

parent: ContextVar[Callable[[str], None]] = ContextVar("parent", default=lambda action: None)
"""The function that asks the parent process to call `perform(action)` in the current step's thread."""


def dask_worker() -> dict[str, Any]:
    """Describe the Dask worker that runs the calling task, or return {} outside a Dask worker."""
    try:
        worker = sys.modules["distributed"].get_worker()
    except (KeyError, ValueError):
        return {}
    settings = {name: getattr(worker.security, name) for name in type(worker.security).__slots__}
    return {
        "members": {name: getattr(worker, name) for name in _WORKER_ATTRIBUTES},
        "scheduler": worker.scheduler.address,
        "security": {name: value for name, value in settings.items() if isinstance(value, str | bool)},
    }


def perform(action: str) -> None:
    """Call Dask's `secede` or `rejoin` in a task."""
    with suppress(KeyError):  # it has seceded already
        getattr(sys.modules["distributed"], action)()


class Subtasks(MetaPathFinder):
    """An import hook that patches Dask and Ray for use in a child process. Install it before they are imported.

    `worker` is the result of `dask_worker()`. `before_pickling` is a callback that registers the user's modules for
    pickling by value. If `refusal` is not empty, connecting to the cluster raises ValueError with that message.
    """

    def __init__(self, worker: Mapping[str, Any], before_pickling: Callable[[], None], refusal: str) -> None:
        self._worker = worker
        self._before_pickling = before_pickling
        self._refusal = refusal
        self._client: Any = None
        self._connecting = Lock()
        self._adapters: dict[str, Callable[[Any], None]] = {}
        if worker:
            self._adapters["distributed"] = self._adapt_dask
            self._adapters["distributed.worker"] = lambda module: setattr(module, "get_client", self._get_client)
            self._adapters["distributed.protocol.pickle"] = lambda module: setattr(module, "dumps", self._dumps)
        elif refusal:
            self._adapters["ray"] = lambda module: setattr(module, "init", self._refuse)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec: Any = PathFinder.find_spec(fullname, path) if fullname in self._adapters else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            execute(module)
            self._adapters[fullname](module)

        spec.loader.exec_module = execute_and_adapt
        found: ModuleSpec = spec
        return found

    def _adapt_dask(self, module: Any) -> None:
        scheduler = SimpleNamespace(address=self._worker["scheduler"])
        module.get_worker = lambda: SimpleNamespace(**self._worker["members"], scheduler=scheduler)
        module.secede, module.rejoin = lambda: parent.get()("secede"), lambda: parent.get()("rejoin")
        module.worker_client = vars(sys.modules["distributed.worker_client"])["worker_client"] = self._worker_client

    def _refuse(self, *arguments: object, **options: object) -> NoReturn:
        raise ValueError(self._refusal)

    def _get_client(self, address: str | None = None, timeout: Any = None, resolve_address: bool = True) -> Any:
        from distributed import Client, Security

        options = {} if timeout is None else {"timeout": timeout}
        if address not in (None, self._worker["scheduler"]):
            return Client(address, **options)
        if self._refusal:
            self._refuse()
        with self._connecting:
            if self._client is None or self._client.status != "running":
                security = Security(**self._worker["security"])
                self._client = Client(self._worker["scheduler"], name="worker", security=security, **options)
            return self._client

    @contextmanager
    def _worker_client(self, timeout: Any = None, separate_thread: bool = True) -> Iterator[Any]:
        client, tell = self._get_client(timeout=timeout), parent.get()
        if separate_thread:
            tell("secede")
        try:
            yield client
        finally:
            if separate_thread:
                tell("rejoin")

    def _dumps(self, value: object, *, buffer_callback: Any = None, protocol: int | None = 5) -> Any:
        """Serialize `value` with cloudpickle, as a replacement for Dask's `dumps`.

        Dask tries plain pickle first, which would make its workers import the code by name.
        """
        self._before_pickling()
        protocol = protocol or 5
        _pickler()(file := BytesIO(), protocol, buffer_callback if protocol >= 5 else None).dump(value)
        return file.getvalue()


@cache
def _pickler() -> Any:
    cloudpickle: Any = import_module("cloudpickle")

    def reducer_override(self: Any, value: object) -> Any:
        """Rename each module that is pickled by value.

        Dask's scheduler pickles it again, and would do so by name if it had a module of the original name.
        """
        name = value.__name__ if type(value) is ModuleType else ""
        if name.partition(".")[0] not in cloudpickle.list_registry_pickle_by_value():
            return cloudpickle.Pickler.reducer_override(self, value)
        members = {key: each for key, each in vars(value).items() if key not in _IMPORT_ATTRIBUTES}
        return ModuleType, (f"copy of {name}",), members

    return type("Pickler", (cloudpickle.Pickler,), {"reducer_override": reducer_override})
