"""Whether workers reload saved files if `[app]` does not say. The unit of `dida service` turns that off."""

from __future__ import annotations

import os

from dida.errors import UserError, shown

VARIABLE = "DIDA_RELOAD"


def reloads_by_default() -> bool:
    """Return what the environment says. Raises UserError."""
    value = os.environ.get(VARIABLE) or "true"
    if value not in ("true", "false"):
        raise UserError(f"{VARIABLE} is {shown(value)}: set it to true or false")
    return value == "true"
