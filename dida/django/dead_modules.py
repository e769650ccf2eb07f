"""Decides whether a module in a Django app's `tasks` package can be skipped when it fails to import.

Only DIDA imports all of those modules, so one may have been broken for years without harm. If the project imports it
too, that import fails by itself.
"""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from traceback import walk_tb

from dida.worker.runner.code.modules import is_imported

_DECLARATION = re.compile(
    r"^\s*(from|import)\s[^#\n]*\b(dida|django_tasks|django\.tasks|django import\b.*\btasks)\b|\bdef process_record\b",
    re.MULTILINE,
)
_BARE_DECORATOR = re.compile(r"^\s*@(task|operator|flow)\b", re.MULTILINE)
_FOREIGN_DECORATOR = re.compile(r"^\s*from (celery|huey)\b.* import\b.*\btask\b", re.MULTILINE)


def is_dead(name: str, problem: BaseException) -> bool:
    """Return True if a module whose import raised `problem` seems to declare no Django or DIDA task.

    Such a module can be skipped. The check only searches source text, and returns False if that cannot be read.
    """
    if not isinstance(problem, Exception | SystemExit):
        return False
    try:
        files = [*_own_files(name), *_interrupted_files(problem)]
        return not any(_may_declare_tasks(file.read_text("utf-8-sig", "replace")) for file in files)
    except (OSError, ImportError, ValueError):  # without its text, it may declare anything
        return False


def _may_declare_tasks(text: str) -> bool:
    """Return True if a module's source looks as if it declares Django or DIDA tasks.

    The check uses regular expressions, since the source may not parse. A decorator such as `@task` counts even without
    an import of Django or DIDA, since the project may re-export it. It does not count if the module imports `task` from
    Celery or Huey.
    """
    if _DECLARATION.search(text):
        return True
    return bool(_BARE_DECORATOR.search(text)) and not _FOREIGN_DECORATOR.search(text)


def _own_files(name: str) -> list[Path]:
    """Return the file of a module, and those of its submodules. Raises ImportError."""
    spec = find_spec(name)
    if spec is None or spec.origin is None or not spec.origin.endswith(".py"):
        raise ImportError(f"{name} has no source")
    files = [Path(spec.origin)]
    for directory in map(Path, spec.submodule_search_locations or ()):
        for file in directory.rglob("*.py"):
            parts = file.relative_to(directory).with_suffix("").parts
            if all(map(is_imported, parts)):
                files.append(file)
    return files


def _interrupted_files(problem: BaseException) -> list[Path]:
    """Return the files that were being imported when the exception was raised.

    They matter because the failed module may merely re-export their tasks.
    """
    codes = [frame.f_code for frame, _ in walk_tb(problem.__traceback__)]
    names = [code.co_filename for code in codes if code.co_name == "<module>"]
    if isinstance(problem, SyntaxError) and problem.filename:
        names.append(problem.filename)
    return [Path(name) for name in names if name.endswith(".py")]
