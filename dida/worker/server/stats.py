"""The statistics that a worker reports to remote control commands."""

from __future__ import annotations

import os
import socket
from collections import Counter
from typing import Any

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.deployments import Manifest
from dida.worker.server.execution import Operators
from dida.worker.server.versions import Versions

MAX_OPERATORS = 4000
"""The most operators whose steps are counted."""


class Stats:
    """Counts the steps that a worker has accepted since its start, and answers `own-stats`."""

    def __init__(self, reactor: Any, operators: Operators, versions: Versions) -> None:
        self._now = reactor.seconds
        self._began = reactor.seconds()
        self._operators = operators
        self._versions = versions
        self._totals: Counter[str] = Counter()

    def count(self, request: Execute) -> None:
        """Note that the worker has accepted a step."""
        name = request.assignment.operator
        if name in self._totals or len(self._totals) < MAX_OPERATORS:
            self._totals[name] += 1

    def report(self, with_totals: bool) -> dict[str, Any]:
        """Return the fields of the reply to `own-stats`. Only a worker whose code uses the pool has `processes`."""
        fields: dict[str, Any] = {
            "hostname": socket.gethostname(),
            "pid": os.getpid(),
            "uptime": round(self._now() - self._began),
            "concurrency": self._operators.threads.size,
        }
        manifest = self._versions.manifest or Manifest()
        if any(spec.is_pooled for spec in manifest.specs.values()):
            fields["concurrency"] = self._operators.processes.size
            fields["processes"] = self._versions.pool_pids
            own_limit = self._operators.runner_settings.limits.steps
            fields["max_steps"] = own_limit or (manifest.pool.steps if manifest.pool else 0)
        if with_totals:
            fields["totals"] = dict(self._totals)
        return fields
