"""Compare what the simulator's nodes do at two commits, seed by seed. A refactoring must change no fingerprint."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.harness.nodes import ROOT, environment
from tools.scenarios.bank import check_out

CACHE = ROOT / "build" / "fingerprints"
"""Has the fingerprints of each commit and range of seeds, since a refactoring is compared at every step."""
TREE = CACHE / "tree"
"""Every version runs from this one directory, because stored tracebacks contain the paths of their files."""


def simulate(commit: str | None, seeds: str) -> str:
    """Return a line with the fingerprint of each seed, at a commit or in the working tree."""
    shutil.rmtree(TREE, ignore_errors=True)
    with tempfile.TemporaryDirectory() as folder:
        source = check_out(commit, Path(folder)) if commit else ROOT
        for package in ("dida", "tools"):
            shutil.copytree(source / package, TREE / package, ignore=shutil.ignore_patterns("__pycache__"))

    command = [sys.executable, "-m", "tools.sweeps.simulator", "--seeds", seeds, "--fingerprint"]
    variables = environment({"PYTHONPATH": str(TREE)})
    done = subprocess.run(command, cwd=TREE, env=variables, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"the simulator of {commit or 'the working tree'} has failed, or is too old for this comparison")
    return done.stdout


def fingerprints_at(commit: str | None, seeds: str) -> dict[str, str]:
    """Return the fingerprint of each seed at a commit, or without one in the working tree."""
    if commit is None:
        return _parsed(simulate(None, seeds))

    words = ["git", "-C", str(ROOT), "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"]
    name = subprocess.run(words, capture_output=True, text=True, check=False).stdout.strip()
    if not name:
        sys.exit(f"there is no commit {commit}")
    cached = CACHE / f"{name}-{seeds}"
    if not cached.exists():
        cached.write_text(simulate(name, seeds))
    return _parsed(cached.read_text())


def _parsed(text: str) -> dict[str, str]:
    return dict(line.split() for line in text.splitlines())


def main() -> int:
    """Print the seeds whose fingerprints differ, and return 1 if there are any."""
    parser = argparse.ArgumentParser("python -m tools.sweeps.fingerprints", description=__doc__)
    parser.add_argument("before", help="a commit")
    parser.add_argument("after", nargs="?", help="another commit (default: the working tree)")
    parser.add_argument("--seeds", default="0-29", metavar="A-B", help="the seeds to compare (default 0-29)")
    options = parser.parse_args()

    before, after = (fingerprints_at(commit, options.seeds) for commit in (options.before, options.after))
    different = [seed for seed in before if before[seed] != after[seed]]
    sys.stdout.write(f"{len(before) - len(different)} of {len(before)} seeds have the same fingerprint\n")
    if different:
        sys.stdout.write(f"different: {' '.join(different)}\n")
        sys.stdout.write(f"compare the output of python -m tools.sweeps.simulator --trace --seed {different[0]}\n")
    return 1 if different else 0


if __name__ == "__main__":
    sys.exit(main())
