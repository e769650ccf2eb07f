"""Run every stage that has not yet passed on these files, even if one fails, and print a table of the results."""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp

from attrs import frozen

from dida import __version__
from tools.release.results import Attempt, Results
from tools.release.stages import Stage, digest_of, git, stages_of

ROOT = Path(__file__).parents[2]
RESULTS = Path("build/release-check/results.json")
STAGE_TIMEOUT = 4 * 3600.0
"""Seconds after which a stage counts as stuck."""
EXIT_TIMEOUT = 60.0
"""Seconds that an interrupted stage gets to end its own processes."""
POLL_INTERVAL = 0.02
SHOWN_LINES = 20
UNCOMMITTED = "with uncommitted changes"
NODE_LOG = re.compile(r"\.(log|output)(\.\d+)?$")
NARROWING = re.compile(
    "MAKEFLAGS|MAKELEVEL|PYTEST_ADDOPTS|HYPOTHESIS_PROFILE|PYTHON"
    "|TESTS|TESTS_.*|DIDA_TEST_.*|DURABLE_RUNS|BUGS|CELERY|AGE|BACKLOG|ENGINE"
)
"""Variables that no stage inherits, since a pass of a part of it would be kept as a pass of the whole."""


@frozen
class Running:
    """A stage whose command has started."""

    stage: Stage
    digest: str
    commit: str
    process: subprocess.Popen[bytes]
    started: float
    log: Path
    temporary: Path
    """The directory in which its tests keep their files."""


class ReleaseCheck:
    """Runs stages in a git work tree, and keeps their results and logs in its `build/release-check`."""

    def __init__(self, root: Path, stages: Sequence[Stage]) -> None:
        self._root = root
        self._stages = stages
        self._folder = root / RESULTS.parent
        self._folder.mkdir(parents=True, exist_ok=True)
        self._results = Results(root / RESULTS)
        self._is_stopping = False

    def stop(self) -> None:
        """Make `run` end the running stage and start no more. A signal handler may call this."""
        self._is_stopping = True

    def run(self, names: Sequence[str] = ()) -> bool:
        """Run the named stages, or all, and print the table. Return whether each of them has passed on these files."""
        chosen = [stage for stage in self._stages if not names or stage.name in names]
        for stage in chosen:
            self._run_stage(stage)

        by_parts = {parts: digest_of(self._root, parts) for parts in {stage.reads for stage in self._stages}}
        digests = {stage.name: by_parts[stage.reads] for stage in self._stages}
        left = [name for name, digest in digests.items() if not self._results.has_passed(name, digest)]
        _say(f"\n{self._results.table(digests)}")
        if left:
            _say(f"{len(left)} of {len(digests)} stages have not passed. make release-check goes on with those.")
        else:
            _say(f"Every stage has passed on the files of {commit_of(self._root)}.")
        return not any(stage.name in left for stage in chosen)

    def _run_stage(self, stage: Stage) -> None:
        """Run a stage, unless it has passed on these files. One that is interrupted gets no result."""
        digest = digest_of(self._root, stage.reads)
        if self._is_stopping or self._results.has_passed(stage.name, digest):
            return
        if self._is_included(stage):
            self._results.add(Attempt(stage.name, digest, commit_of(self._root), passed=True, seconds=0))
            _say(f"passed   {stage.name} as part of {' and '.join(stage.included_in)}")
            return

        running = self._start(stage, digest)
        try:
            is_stuck = False
            while not (self._is_stopping or is_stuck) and running.process.poll() is None:
                time.sleep(POLL_INTERVAL)
                is_stuck = time.monotonic() - running.started > STAGE_TIMEOUT
            _end(running.process)
            if not self._is_stopping:
                self._record(running, passed=not is_stuck and running.process.returncode == 0)
        finally:
            _end(running.process)
            shutil.rmtree(running.temporary, ignore_errors=True)

    def _is_included(self, stage: Stage) -> bool:
        """Return True if other stages have run all tests of `stage` on exactly today's files."""
        commit = commit_of(self._root)
        if not stage.included_in or commit.endswith(UNCOMMITTED):
            return False
        return all(self._results.has_passed_on_commit(name, commit) for name in stage.included_in)

    def _start(self, stage: Stage, digest: str) -> Running:
        name = f"{stage.name}-{digest}"
        log = self._folder / f"{name}-{len(self._results.attempts(stage.name, digest)) + 1}.log"
        environment = {key: value for key, value in os.environ.items() if not NARROWING.fullmatch(key)}
        environment["PROGRESS"] = str(self._folder / f"{name}.json")
        temporary = environment["PYTEST_DEBUG_TEMPROOT"] = mkdtemp(prefix="")  # the paths of sockets must stay short
        commit = commit_of(self._root)
        _say(f"started  {stage.name}: {log.relative_to(self._root)}")
        with log.open("wb") as output:
            process = subprocess.Popen(
                ["sh", "-c", stage.command],
                cwd=self._root,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                process_group=0,
            )
        return Running(stage, digest, commit, process, time.monotonic(), log, Path(temporary))

    def _record(self, ended: Running, *, passed: bool) -> None:
        name = ended.stage.name
        seconds = round(time.monotonic() - ended.started)
        if digest_of(self._root, ended.stage.reads) != ended.digest:
            (self._folder / f"{name}-{ended.digest}.json").unlink(missing_ok=True)
            _say(f"dropped  {name}, because files changed while it ran: see git status")
            return
        self._results.add(Attempt(name, ended.digest, ended.commit, passed, seconds))
        _say(f"{'passed' if passed else 'FAILED'}   {name} after {seconds} s")
        if not passed:
            for line in ended.log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]:
                _say(f"    {line}")
            self._keep_logs(ended)

    def _keep_logs(self, failed: Running) -> None:
        """Copy the logs of the nodes that a stage's tests have started, which pytest would soon delete."""
        kept = failed.log.with_suffix(".nodes")
        for path in failed.temporary.rglob("*"):
            if NODE_LOG.search(path.name) and path.is_file():
                copy = kept / path.relative_to(failed.temporary)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, copy)
        if kept.exists():
            _say(f"    the logs of its nodes are in {kept.relative_to(self._root)}")


def commit_of(root: Path) -> str:
    """Return a work tree's commit, with a note if the files differ from it."""
    commit = git(root, "rev-parse", "--short=8", "HEAD").strip()
    return f"{commit} {UNCOMMITTED}" if git(root, "status", "--porcelain") else commit


def _end(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a stage if it still runs, and then kill whatever is left of its process group."""
    with suppress(ProcessLookupError, subprocess.TimeoutExpired):
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
            process.wait(EXIT_TIMEOUT)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def stop_on_signals(check: ReleaseCheck) -> None:
    """Make signals stop the check. The handlers raise nothing, since that could lose a stage that is just starting."""
    # A shell starts a background job with SIGINT ignored, and the stages would inherit that.
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as it is under nohup
        numbers.append(signal.SIGHUP)
    for number in numbers:
        signal.signal(number, lambda *_: check.stop())


def main() -> int:
    """Return 0 if every chosen stage has passed."""
    stages = stages_of(__version__)
    names = [stage.name for stage in stages]
    parser = argparse.ArgumentParser("make release-check", description=__doc__)
    parser.add_argument("stages", nargs="*", metavar="STAGES", help="run only these")
    chosen = parser.parse_args().stages
    if unknown := sorted(set(chosen) - set(names)):
        sys.exit(f"there is no stage {unknown[0]}: choose STAGES from {', '.join(names)}")
    with Path(__file__).open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"make release-check is already running in {ROOT}: wait for it, or use another clone")
        check = ReleaseCheck(ROOT, stages)
        stop_on_signals(check)
        return 0 if check.run(chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
