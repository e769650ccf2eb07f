"""Plays one seed in this process, which is of no further use afterwards."""

from __future__ import annotations

import gc
import logging
import os
import sys
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Collection
from random import Random
from typing import NamedTuple

from twisted.logger import globalLogBeginner

from tools.whole_system.trial import Trial
from tools.whole_system.users import USERS

USERS_PER_SEED = 16
"""More would take longer than ten CPU seconds."""


class Result(NamedTuple):
    seed: int
    fingerprint: str
    description: str
    findings: dict[str, list[str]]
    calls: Counter[str]
    verbs: set[str]
    cpu_seconds: float


def play(seed: int, only: Collection[str] = (), fault: str = "", is_traced: bool = False) -> Result:
    """Play a seed with some of the users, or `only` with these."""
    began = time.process_time()
    gc.disable()  # a collection would end abandoned coroutines at a time that the seed does not determine
    logging.getLogger("dida").disabled = True
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda unraisable: None
    names = sorted(only or Random(f"{seed} users").sample(sorted(USERS), USERS_PER_SEED))

    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)  # a storage node saves the updates that it discards there
        trial = Trial(seed, fault, is_traced)
        globalLogBeginner.beginLoggingTo([trial.on_log_event], redirectStandardIO=False)
        trial.play([(name, USERS[name].use) for name in names])

    description = " and ".join(trial.kinds)
    findings, seconds = dict(trial.findings), time.process_time() - began
    return Result(seed, trial.fingerprint, description, findings, trial.calls, trial.verbs, seconds)
