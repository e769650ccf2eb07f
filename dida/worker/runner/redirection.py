"""Keeps a step's assignment to `sys.stdout` or `sys.stderr`, as by `redirect_stdout`, from affecting other steps.

Those two names belong to the whole process. If two steps redirected them at once, each would get the other's output,
and the one that ended last would put back a stream that nobody reads any more. So a `Switch` stands in the dictionary
of `sys`, where `print` finds it, and a property of the module hands all reads and assignments to it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from threading import Thread, current_thread, main_thread
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from dida.worker.runner.imports import is_importing


class Switch:
    """A proxy for `sys.stdout` or `sys.stderr` that forwards to the stream which the calling step or thread has set.

    `current_step` returns an object that identifies the caller's step, or None.
    """

    def __init__(self, stream: Any, current_step: Callable[[], object]) -> None:
        self._shared = stream
        self._current_step = current_step
        self._chosen: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
        """The streams that steps, and threads outside of any step, have put in place of the shared one."""

    def chosen(self) -> Any:
        """Return the stream that the caller should write to.

        A background thread may be working for a step. So it uses a step's redirected stream, unless it has a step or a
        stream of its own.
        """
        if not self._chosen:
            return self._shared
        owner = self._owner()
        if owner is None or not (owner in self._chosen or isinstance(owner, Thread)):
            return self._shared
        return self._chosen.get(owner, (self._shared, *self._of_steps())[-1])

    def choose(self, stream: Any) -> None:
        """Redirect the calling step or thread to `stream`.

        During an import, or in the main thread outside of any step, this redirects the whole process.
        """
        owner = self._owner()
        if owner is None:
            self._shared = self._shared if stream is self else stream
        elif stream is self or stream is self._shared:
            self._chosen.pop(owner, None)
        else:
            self._chosen[owner] = stream
            if not isinstance(owner, Thread):
                owner.has_redirected = True

    def forget(self, step: object) -> None:
        """Undo the redirection of a step that has finished."""
        if self._chosen:
            self._chosen.pop(step, None)

    def _owner(self) -> Any:
        if is_importing.get():
            return None
        return self._current_step() or (None if current_thread() is main_thread() else current_thread())

    def _of_steps(self) -> list[Any]:
        owners = [owner for reference in self._chosen.keyrefs() if (owner := reference()) is not None]
        return [self._chosen.get(owner, self._shared) for owner in owners if not isinstance(owner, Thread)]

    def __getattr__(self, name: str) -> Any:
        stream = self.chosen()
        if stream is None and name in ("write", "flush"):
            return lambda *arguments: None  # `print` does nothing without a stream
        return getattr(stream, name)


def _switched(name: str) -> property:
    def read(module: ModuleType) -> Any:
        stream = vars(module)[name]
        return stream.chosen() if type(stream) is Switch else stream

    def assign(module: ModuleType, stream: Any) -> None:
        if type(switch := vars(module)[name]) is Switch:
            switch.choose(stream)
        else:
            vars(module)[name] = stream

    return property(read, assign)


class _LikeModuleType(type):
    """A metaclass that keeps `type(sys)` working like `ModuleType`. importlib creates every module with it."""

    def __call__(cls, *arguments: Any, **keywords: Any) -> Any:
        create = ModuleType if cls is _SwitchedSys else super().__call__
        return create(*arguments, **keywords)

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, ModuleType) if cls is _SwitchedSys else super().__instancecheck__(instance)


class _SwitchedSys(ModuleType, metaclass=_LikeModuleType):
    stdout = _switched("stdout")
    stderr = _switched("stderr")

    def __reduce__(self) -> tuple[Any, ...]:
        """Let functions that use `sys` be pickled by value. cloudpickle recognizes modules by their exact type."""
        return import_module, (self.__name__,)


def install_streams(stdout: Any, stderr: Any) -> tuple[Any, Any]:
    """Replace `sys.stdout` and `sys.stderr` for the whole process, and return their previous values.

    The new values may be ordinary streams or `Switch` proxies.
    """
    names = vars(sys)
    before = names["stdout"], names["stderr"]
    names.update(stdout=stdout, stderr=stderr)
    sys.__class__ = _SwitchedSys if type(stdout) is Switch else ModuleType
    return before


def forget_redirections(step: object) -> None:
    """Undo a finished step's assignments to `sys.stdout` and `sys.stderr`."""
    for name in ("stdout", "stderr"):
        if type(switch := vars(sys)[name]) is Switch:
            switch.forget(step)
