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
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

from twisted.logger import globalLogBeginner

from tools.sweeps.whole_system.faults import FAULTS
from tools.sweeps.whole_system.trial import Trial
from tools.sweeps.whole_system.users import USERS

USERS_PER_SEED = {1: 12, 2: 8, 3: 5}
"""By the number of groups. More would take longer than ten CPU seconds."""
IN_EVERY_SEED = "asks_for_health"
NO_FAULT = "none"
USERS_OF_GROUPS = ("books", "lists", "backups")
"""These are in every seed with several groups."""


class Result(NamedTuple):
    seed: int
    fingerprint: str
    description: str
    findings: dict[str, list[str]]
    calls: Counter[str]
    verbs: set[str]
    cpu_seconds: float


def groups_of(seed: int) -> int:
    """Return the number of storage groups. A quarter of the seeds have several."""
    return {3: 2, 7: 3}.get(seed % 8, 1)


def faults_of(seed: int) -> list[str]:
    """Return the names of two kinds of fault. One seed in fifty has none."""
    return [NO_FAULT] if seed % 50 == 49 else Random(f"{seed} faults").sample(sorted(FAULTS), 2)


def users_of(seed: int) -> list[str]:
    groups = groups_of(seed)
    drawn = Random(f"{seed} users").sample(sorted(USERS), len(USERS))
    drawn.remove(IN_EVERY_SEED)
    if groups > 1:
        drawn.sort(key=lambda name: name not in USERS_OF_GROUPS)
    chosen = drawn[: USERS_PER_SEED[groups]]
    if "watches" in chosen:  # it costs as much as three others
        chosen = [*[name for name in chosen if name != "watches"][:-2], "watches"]
    return [*chosen, IN_EVERY_SEED]


def play(seed: int, only: Collection[str] = (), fault: str = "", is_traced: bool = False) -> Result:
    """Play a seed with some of the users, or `only` with these."""
    kinds = [fault] if fault else faults_of(seed)
    faults = {kind: FAULTS[kind] for kind in kinds if kind != NO_FAULT}
    with trying(lambda: Trial(seed, faults, is_traced, groups_of(seed))) as trial:
        trial.play([(name, USERS[name].use) for name in sorted(only or users_of(seed))])
    description = " and ".join(kinds) + (f" with {trial.groups} groups" if trial.groups > 1 else "")
    return result_of(seed, trial, description)


@contextmanager
def trying(build: Callable[[], Trial]) -> Iterator[Trial]:
    """Prepare this process for a trial that repeats exactly, and yield the trial."""
    gc.disable()  # a collection would end abandoned coroutines at a time that the seed does not determine
    logging.getLogger("dida").disabled = True
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda unraisable: None
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)  # a storage node saves the updates that it discards there
        trial = build()
        globalLogBeginner.beginLoggingTo([trial.on_log_event], redirectStandardIO=False)
        yield trial


def result_of(seed: int, trial: Trial, description: str) -> Result:
    seconds = time.process_time()
    return Result(seed, trial.fingerprint, description, dict(trial.findings), trial.calls, trial.verbs, seconds)
