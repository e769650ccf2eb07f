"""Imports a Django project's Celery module before Django's settings are read, as `celery -A` does.

That module often loads the variables from which the settings take the database.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from itertools import islice

from dida.base.adapters import Adapter
from dida.errors import UserError
from dida.functions.flows.errors import causes
from dida.protocols.wire.app import APP
from dida.worker.runner.code.integration import Integration

MAX_NAMED_VARIABLES = 8
"""The maximum number of variables that a refusal names, so that a whole .env file does not crowd out the advice."""


def import_first(
    name: str, create: Callable[[], Integration], adapter: Adapter, framework: Integration, is_loaded_by_setup: bool
) -> Integration | None:
    """Call `create`, which imports the module `name`, before `framework` is set up. `adapter` is that framework's.

    Return None if the module needs the framework first. Raises UserError if the framework's settings would then differ
    from those that `[app]` names, or from those that `celery -A` would get.
    """
    before, loaded_before = dict(os.environ), framework.loaded_settings()
    chosen = before[adapter.variable]
    try:
        integration = create()
    except Exception as problem:
        if not any(map(framework.is_too_early, islice(causes(problem), 10))):
            raise
        integration = None
    os.environ[adapter.variable] = chosen
    if integration is None:
        gc.collect()  # the signal handlers of the failed import would otherwise fire beside those of the next

    if not loaded_before and framework.loaded_settings() not in ("", chosen):
        raise UserError(
            f"importing {name} loads the settings {framework.loaded_settings()}, but {adapter.setting} names {chosen}:"
            f" name the same settings in both, or remove {adapter.setting} from {APP}"
        )
    changed = sorted({variable for variable, _ in before.items() ^ os.environ.items()})
    if is_loaded_by_setup and changed:
        more = f" and {len(changed) - MAX_NAMED_VARIABLES} more" * (len(changed) > MAX_NAMED_VARIABLES)
        raise UserError(
            f"importing {name} changes {', '.join(changed[:MAX_NAMED_VARIABLES])}{more} after setup has loaded the"
            " settings: import that module first in the setup function"
        )
    return integration
