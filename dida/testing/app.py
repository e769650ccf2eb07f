"""The application of the project under test: its `[app]`, loaded into the test's own process."""

from __future__ import annotations

import os
import sys
from functools import cache
from pathlib import Path

from dida.errors import UserError
from dida.machine.project.config import Project, config_around, load, located, resolved
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.loading import LoadingError
from dida.worker.runner.code.modules import is_imported
from dida.worker.runner.code.roots import is_own_file
from dida.worker.runner.code.source import file_variables


def app_for(folder: str) -> AppCode | None:
    """Load and return the application that the project's `[app]` table declares. Raises UserError.

    Return None if there is no such table, or if `folder` is not the project's default operators folder.
    """
    path = Path(folder)
    if path.name != "operators" or (config := config_around(path)) is None:
        return None
    return None if path.is_dir() and path.resolve().parent != config.parent else _loaded(config)


@cache
def _loaded(config: Path) -> AppCode | None:
    if (declared := load(config, Project).app) is None:
        return None
    app = resolved(declared, config.parent, str(config))
    roots = [os.path.normpath(config.parent / root) for root in app.path]
    sys.path[:0] = [root for root in roots if root not in sys.path]
    os.environ.update(file_variables(app, str(config.parent)))
    imported = [  # by the tests, so their decorators will not run again
        module
        for name, module in sys.modules.copy().items()
        if is_own_file(str(getattr(module, "__dict__", {}).get("__file__")), roots)
        and all(is_imported(part) and not part.endswith("_test") for part in name.split("."))
        and name.partition(".")[0] != "dida"
    ]
    try:
        (code := AppCode(str(config.parent), app, testing=True)).load(imported)
    except LoadingError as problem:
        raise UserError(located(str(problem), str(config))) from None
    if code.stray_wrappers:
        raise UserError(code.stray_wrappers[0])
    return code
