"""The checks and writes of consecutive atomic steps, as one transaction that is not committed yet."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import Factory, define, evolve

from dida.base.versions import Version
from dida.protocols.wire.messages import Commit

UNCOMMITTED = Version(1, 1)
"""The placeholder version of a record that is read from the write buffer. It is never checked."""


@define
class WriteBuffer:
    """Merges the version checks and writes of consecutive atomic steps into one uncommitted transaction.

    If a step cannot be merged, `usable` becomes False, and that step must run on its own.
    """

    checks: dict[str, Version | None] = Factory(dict)
    writes: dict[str, list[str | None]] = Factory(dict)
    """The values that the steps have given to each key, in order."""
    bytes: int = 0
    usable: bool = True

    def copy(self) -> WriteBuffer:
        """Return a copy for the next step to modify, so that its failure leaves this buffer intact."""
        return evolve(self, checks=dict(self.checks), writes=dict(self.writes))

    def add(self, checks: Mapping[str, Version | None], writes: Mapping[str, str | None]) -> None:
        """Append the transaction of a step."""
        for key, version in checks.items():
            if key not in self.writes and self.checks.setdefault(key, version) != version:
                self.usable = False
        self.writes |= {key: [*self.writes.get(key, ()), value] for key, value in writes.items()}
        self.bytes += sum(map(len, checks)) + sum(len(key) + len(value or "") for key, value in writes.items())
        self.usable &= len(self.checks.keys() | self.writes.keys()) <= Commit.max_keys
