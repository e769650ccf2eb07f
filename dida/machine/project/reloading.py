"""Decides whether workers reload changed source files when `[app]` does not say.

They do, unless DIDA_RELOAD is false, as in the systemd unit of `dida service`.
"""

from __future__ import annotations

import os

from dida.errors import UserError, shown

VARIABLE = "DIDA_RELOAD"


def reloads_by_default() -> bool:
    """Return the value of DIDA_RELOAD, which defaults to true. Raises UserError if it is invalid."""
    value = os.environ.get(VARIABLE) or "true"
    if value not in ("true", "false"):
        raise UserError(f"{VARIABLE} is {shown(value)}: set it to true or false")
    return value == "true"
