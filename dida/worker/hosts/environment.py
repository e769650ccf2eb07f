"""Which environment variables an isolated process gets: none that look like secrets, unless it asks for them."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase

from dida.base.platforms import EMPTY_THREAD_CONTEXTS

SECRET = re.compile(r"(^|_)(TOKEN|AUTH|PASS)(_|$)|_PWD$|KEY(_|$)|SECRET|PASSW|CREDENTIAL", re.IGNORECASE)
ORDINARY_WORD = re.compile(
    r"(MON|DON|TUR|HOC|JOC|WHIS)KEY|SECRET(AR(Y|I)|ION)|(BY|COM)PASS(?!W(OR)?D)"
    r"|(?<![A-Z])(HOT|TURN|LOW|LAC|MIC|HIC|SMO|FLUN|MALAR|SAN|VAL|SORT)KEY",
    re.IGNORECASE,
)
"""Matches harmless words, such as MONKEY, that the `SECRET` pattern would mistake for secrets.

Only the listed words are exempt, so an unknown name such as STRIPEKEY still counts as a secret.
"""
URL_WITH_PASSWORD = re.compile(r"://[^/@:]*:[^/@]*@")


def _is_secret(name: str, value: str) -> bool:
    return bool(SECRET.search(ORDINARY_WORD.sub("x", name)) or URL_WITH_PASSWORD.search(value))


def _variables(secret: bool, among: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment variables that look like secrets, or all others if `secret` is False.

    `DIDA_*` variables are always left out.
    """
    return {
        name: value
        for name, value in among.items()
        if not name.startswith("DIDA_") and _is_secret(name, value) == secret
    }


def environment(python: str = "") -> dict[str, str]:
    """Return this process's environment for isolated steps, without `DIDA_*` and whatever looks like a secret.

    `sys.path` is passed on as PYTHONPATH, unless `python` names another interpreter, which has its own packages.
    """
    inherited = _variables(secret=False) | EMPTY_THREAD_CONTEXTS
    return inherited if python else {**inherited, "PYTHONPATH": os.pathsep.join(each for each in sys.path if each)}


def further_variables(from_file: Mapping[str, str], pass_env: Iterable[str]) -> dict[str, str]:
    """Return the extra environment variables for an isolated step.

    These are the non-secret variables of the `env-file`, plus the secrets whose names match a `pass_env` pattern.
    `DIDA_*` variables are left out, even if they match.
    """
    secrets = {
        name: value
        for pattern in pass_env
        for name, value in _variables(True, {**from_file, **os.environ}).items()
        if fnmatchcase(name, pattern)
    }
    return _variables(False, from_file) | secrets
