"""Finds the operator of a step in the code that this process has, and says why if it is not there."""

from __future__ import annotations

import os

from dida.base.failure_kinds import FailureKind
from dida.errors import DidaError
from dida.functions.definition import Target
from dida.functions.texts import MAX_REASON, bounded
from dida.process.shortage import lack_of
from dida.worker.core.effects import NotLoaded, StepFailed
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.loading import BrokenFile, FolderMissing, NoSuchOperator, load
from dida.worker.runner.code.source import Code
from dida.worker.runner.failures import CodeLacking, lacking
from dida.worker.runner.imports import imports
from dida.worker.runner.policy import Operator, operator_of


def find_target(code: Code, name: str, deployment: str = "", module: tuple[str, ...] = ()) -> Target:
    """Return the class or the function of that name. It blocks, and raises StepFailed.

    If the operator's `module` within a folder is given, the other files of the folder are not looked at.
    """
    try:
        return imports.run(lambda: load(os.path.abspath(code.path), module, name)[0] if module else code.find(name))
    except DidaError as problem:
        if deployment and isinstance(problem, BrokenFile | FolderMissing):
            raise CodeLacking(deployment, str(problem)) from None
        if not deployment and isinstance(problem, BrokenFile | NoSuchOperator):
            raise NotLoaded(str(problem)) from None
        raise StepFailed(bounded(f"could not be loaded: {problem}", MAX_REASON), kind=FailureKind.IMPORT) from None
    except (OSError, MemoryError) as problem:
        raise lacking(lack_of(problem) or "the resources to read a file") from None


def operator_in(code: Code, name: str, target: Target, timeout: float | None) -> Operator:
    """Wrap a class or function from `code` in an `Operator`, with its policy and hooks. Raises StepFailed."""
    if isinstance(code, AppCode):
        return operator_of(target, timeout, code.hooks(target))
    return operator_of(target, timeout, module=code.module_of(name))


def check_origin(code: Code, name: str, path: str) -> None:
    """Raise StepFailed if `path` shows that the caller means another operator than the one found under `name`.

    `path` is the caller's file that defines `name`. Nothing is raised if it matches no file of `code`.
    """
    try:
        code.check_origin(name, path)
    except DidaError as problem:
        raise StepFailed(f"was not executed: {problem}") from None
