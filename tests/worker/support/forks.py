"""An operator with a process of its own, and the forks that it causes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.worker.support.node import PLAIN, Stage

ISOLATED = PLAIN.replace("class {name}:\n", 'class {name}:\n    isolation = "process"\n')


@pytest.fixture
def forks(tmp_path: Path) -> Iterator[Stage]:
    """A stage with time for processes."""
    stage = Stage(tmp_path)
    for id in ("w1", "w2"):
        stage.start(id, timeout=30.0)
    yield stage
    stage.close()
