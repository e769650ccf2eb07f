"""Mutate code, and list the mutants that no test without processes notices.

A survivor that could lose, double or stall work needs a test, and one that changes nothing may show dead code. There is
no score to reach. Results are kept in build/mutants.json, so the next run tries only the survivors, and only with tests
that they have not passed yet. Delete that file after you have removed or weakened a test.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tools.mutation.edits import Function, Mutant, functions_in, mutants_of
from tools.mutation.results import Results
from tools.mutation.trials import Trials, cpu_seconds

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "build" / "mutants.json"
PURE_CONTRACT = "the cores are pure"


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout


def pure_directories() -> tuple[str, ...]:
    """Return the directories that the import contracts keep pure, without the simulator."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    packages = next(each["source_modules"] for each in contracts if each["name"] == PURE_CONTRACT)
    return tuple(f"{package.replace('.', '/')}/" for package in packages if not package.startswith("dida.testing"))


def changed_functions(file: str, old_source: str, new_source: str) -> list[Function]:
    """Return the functions whose code differs between two versions of a file."""
    old = {function.digest() for function in functions_in(file, old_source)}
    return [function for function in functions_in(file, new_source) if function.digest() not in old]


def functions_since(commit: str) -> Iterator[Function]:
    """Yield the pure functions that differ from a commit."""
    changed = git("diff", "--name-only", "--diff-filter=d", commit) + git("ls-files", "-o", "dida/*.py")
    for file in changed.splitlines():
        if file.startswith(pure_directories()) and file.endswith(".py"):
            yield from changed_functions(file, git("show", f"{commit}:{file}"), (ROOT / file).read_text())


def functions_at(place: str) -> Iterator[Function]:
    """Yield the functions of a directory or a file, or those that `FILE::CLASS` or `FILE::FUNCTION` names."""
    path, _, name = place.partition("::")
    for file in git("ls-files", "-co", "--exclude-standard", "--", path).splitlines():
        if file.startswith("dida/") and file.endswith(".py"):
            for function in functions_in(file, (ROOT / file).read_text()):
                if name in ("", function.name, function.node.name, *function.classes):
                    yield function


def tests_of(file: str) -> str:
    """Return the nearest directory of tests that mirrors a file's package."""
    mirror = Path("tests", *Path(file).parts[1:])
    return next(str(each) for each in mirror.parents if (ROOT / each).is_dir())


def report(trials: Trials) -> Iterator[str]:
    """Yield a line for each survivor, with how thoroughly it was tested, and one with the totals."""
    survivors = trials.survivors()
    unfinished = 0
    for mutant in survivors:
        passed = len(trials.results.passed.get(mutant.key, set()).intersection(trials.tests))
        untried = len(trials.results.untried(mutant, trials.tests))
        unfinished += untried > 0
        verdict = f"passed {passed} of {passed + untried} tests" if passed or untried else "no test has this case"
        yield f"{mutant}  [{verdict}]"
    killed = len(trials.mutants) - len(survivors)
    yield f"{len(trials.mutants)} mutants, {killed} killed, {len(survivors)} survivors, {cpu_seconds():.0f} CPU seconds"
    if unfinished:
        yield f"{unfinished} survivors have tests left to try: run this again to continue"


def run(mutants: Sequence[Mutant], tests: Sequence[str], minutes: float, kept: Path) -> int:
    """Try the mutants, print the survivors, and return the exit status. Ctrl-C ends it early, with a report."""
    results = Results.read(kept)

    def on_progress(text: str) -> None:
        results.write(kept)
        sys.stderr.write(f"{text}\n")

    trials = Trials(mutants, results, 60 * minutes, on_progress)
    with tempfile.TemporaryDirectory() as folder, open(Path(folder, "output"), "w+") as output:
        options = ["-qq", "-m", "not long and not system", "-pno:cacheprovider", f"--basetemp={folder}/tests"]
        with contextlib.redirect_stdout(output):
            status = pytest.main([*options, "-Wignore::pytest.PytestAssertRewriteWarning", *tests], [trials])
        results.write(kept)
        if status != pytest.ExitCode.OK:
            output.seek(0)
            sys.stderr.writelines(output.readlines()[-40:])
    if trials.tests:
        sys.stdout.writelines(f"{line}\n" for line in report(trials))
    elif status == pytest.ExitCode.OK:
        sys.stderr.write("no test passes without a mutant\n")
        return 1
    return int(status)


def main() -> int:
    parser = argparse.ArgumentParser("make mutants", description=__doc__)
    parser.add_argument("--since", default="HEAD", help="mutate the pure functions that differ from this commit")
    parser.add_argument("--files", nargs="*", default=[], help="mutate these directories, files or FILE::NAME instead")
    parser.add_argument("--tests", nargs="*", default=[], help="the tests to run (default: those of their packages)")
    parser.add_argument("--minutes", type=float, default=5.0, help="the CPU time after which no more mutants are tried")
    options = parser.parse_args()
    functions: list[Function] = []
    for place in options.files:
        found = list(functions_at(place))
        if not found:
            parser.error(f"FILES={place} has no function of dida: give paths from the project's root")
        functions += found
    if not options.files:
        if not git("rev-parse", "--verify", "--quiet", f"{options.since}^{{commit}}"):
            parser.error(f"SINCE={options.since} is not a commit")
        functions += functions_since(options.since)
        if not functions:
            sys.stdout.write(f"no pure function has changed since {options.since}: give SINCE=COMMIT or FILES=PATHS\n")
            return 0
    distinct = {function.digest(): function for function in functions}
    mutants = [mutant for function in distinct.values() for mutant in mutants_of(function)]
    os.chdir(ROOT)
    return run(mutants, options.tests or sorted({tests_of(each.file) for each in functions}), options.minutes, RESULTS)


if __name__ == "__main__":
    sys.exit(main())
