"""Lets a pass of `.ci/run` count as the release check's stage `ci`, for as long as the files stay the same.

`begin` prints a hash of the files. `passed HASH SECONDS` records the pass, unless they have changed since.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from dida import __version__
from tools.release.check import NARROWING, RESULTS, ROOT, commit_of
from tools.release.results import Attempt, Results
from tools.release.stages import Part, digest_of, stages_of

(STAGE,) = (stage for stage in stages_of(__version__) if stage.name == "ci")
UNCOUNTED = "uncounted"


def begin(root: Path) -> str:
    """Return the hash of all files, or `UNCOUNTED` outside a git work tree and if a variable narrows the tests."""
    if any(map(NARROWING.fullmatch, os.environ)):
        return UNCOUNTED
    try:
        return digest_of(root, Part)
    except (OSError, subprocess.CalledProcessError):
        return UNCOUNTED


def record_pass(root: Path, digest: str, seconds: int) -> None:
    """Record that CI has passed, if the files still have the hash that `begin` returned."""
    if digest != UNCOUNTED and digest == digest_of(root, Part):
        (root / RESULTS).parent.mkdir(parents=True, exist_ok=True)
        attempt = Attempt(STAGE.name, digest_of(root, STAGE.reads), commit_of(root), passed=True, seconds=seconds)
        Results(root / RESULTS).add(attempt)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["begin"]:
            sys.stdout.write(f"{begin(ROOT)}\n")
        case ["passed", digest, seconds]:
            record_pass(ROOT, digest, int(seconds))
        case _:
            sys.exit("usage: python -m tools.release.ci_result begin | passed HASH SECONDS")
