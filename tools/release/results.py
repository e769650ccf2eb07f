"""The results of the release check's stages, which are kept between its runs, and their table."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from attrs import asdict, frozen


@frozen
class Attempt:
    """One run of a stage to its end."""

    stage: str
    digest: str
    """The hash of the files that the stage reads."""
    commit: str
    passed: bool
    seconds: int


class Results:
    """Every attempt so far, oldest first, in a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._attempts = [Attempt(**each) for each in json.loads(path.read_text())] if path.exists() else []
        except (ValueError, TypeError):
            raise SystemExit(f"{path} is damaged: delete it, and every stage will run again") from None

    def add(self, attempt: Attempt) -> None:
        """Keep an attempt. The file is replaced as a whole, so that an interruption loses no earlier one."""
        self._attempts.append(attempt)
        new = self._path.with_suffix(".new")
        new.write_text(json.dumps([asdict(each) for each in self._attempts], indent=1) + "\n")
        new.replace(self._path)

    def attempts(self, stage: str, digest: str) -> list[Attempt]:
        """Return the attempts of a stage on the files with that hash."""
        return [each for each in self._attempts if (each.stage, each.digest) == (stage, digest)]

    def has_passed(self, stage: str, digest: str) -> bool:
        """Return whether the last attempt of a stage on the files with that hash has passed."""
        attempts = self.attempts(stage, digest)
        return bool(attempts) and attempts[-1].passed

    def has_passed_on_commit(self, stage: str, commit: str) -> bool:
        """Return whether the last attempt of a stage on that commit has passed."""
        attempts = [each for each in self._attempts if (each.stage, each.commit) == (stage, commit)]
        return bool(attempts) and attempts[-1].passed

    def table(self, digests: Mapping[str, str]) -> str:
        """Return a row for each stage, given the hash of what each reads. A pass does not hide an earlier failure."""
        rows = [("stage", "result", "seconds", "attempts", "commit")]
        for stage, digest in digests.items():
            if attempts := self.attempts(stage, digest):
                last = attempts[-1]
                result = "passed" if last.passed else "FAILED"
                rows.append((stage, result, str(last.seconds), str(len(attempts)), last.commit))
            else:
                rows.append((stage, "not run", "", "", ""))
        width = max(len(row[0]) for row in rows)
        return "".join("{:{width}}  {:7}  {:>7}  {:>8}  {}".format(*row, width=width).rstrip() + "\n" for row in rows)
