"""A soak of seeds that may be stopped: `make simulate SEEDS=0-19999 STATE=build/seeds.json`.

The state file says which seed comes next, which ones failed, and on which commit each part ran. The same command goes
on from there; a seed that has failed is run again by `python -m tools.sweeps.simulator --seed N`.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tools.harness.nodes import commit
from tools.sweeps.simulator.__main__ import Report, _seeds, in_parallel


def main(words: Sequence[str]) -> int:
    """Run the seeds that the state does not have yet; return 1 if any has failed, now or before, and 130 if stopped."""
    options = argparse.ArgumentParser(prog="make simulate STATE=FILE", description=__doc__.partition("\n\n")[2])
    options.add_argument("--seeds", type=_seeds, default=range(20_000), help="range of seeds (default 0-19999)")
    options.add_argument("--state", type=Path, required=True, help="file with the state")
    options.add_argument("--jobs", type=int, default=os.cpu_count(), help="number of processes (default: the cores)")
    given = options.parse_args(words)
    state: dict[str, Any] = {"next": given.seeds.start, "failed": [], "commits": {}}
    if given.state.exists():
        state = json.loads(given.state.read_text())
    seeds = range(max(state["next"], given.seeds.start), given.seeds.stop)
    state["next"] = max(state["next"], seeds.start)
    report = Report(len(seeds), {})
    here = commit()
    status = 0
    try:
        for played in in_parallel(seeds, {}, given.jobs) if seeds else ():
            report.add(played)
            state["next"] += played.seeds
            state["failed"] += [failure.seed for failure in played.failed]
            state["commits"][here] = state["next"] - 1
            _save(given.state, state)
    except KeyboardInterrupt:
        status = 130
    report.end(failpoints=False)
    sys.stdout.write(f"state       next seed {state['next']:,}; failed so far: {state['failed'] or 'none'}\n")
    return 1 if state["failed"] else status


def _save(path: Path, state: dict[str, Any]) -> None:
    """Replace the file as a whole: a stop in between leaves the old one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_suffix(".new")
    new.write_text(json.dumps(state, indent=1) + "\n")
    new.replace(path)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
