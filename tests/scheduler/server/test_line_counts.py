"""How many lines the nodes of a chain send each other, and how many bytes; chains at once share them."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
import pytest_twisted
from twisted.internet.defer import gatherResults

from dida.protocols.wire.grammar import LineBuffer
from dida.protocols.wire.messages import Ok
from dida.worker.core.timing import Timing
from tests.support.fakes import until
from tests.support.schedulers import System

OPERATORS = """
class Passes:
    def configure_storage(self, storage):
        self.storage = storage

    async def process_record(self, meta, input, previous_output):
        return previous_output + "."

class Keeps(Passes):
    async def process_record(self, meta, input, previous_output):
        record = await self.storage.read(input)
        await self.storage.write(input, record.value + ".")
        return previous_output + "."
"""
BETWEEN_NODES = {"execute": 3, "completed": 2, "ended": 1}


class Counted:
    """The lines that nodes have read, by verb (`ok` is a reply), and their bytes."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.lines: Counter[str] = Counter()
        self.bytes = 0
        take = LineBuffer.take

        def counted(buffer: LineBuffer, data: bytes) -> list[bytes]:
            lines = take(buffer, data)
            self.lines.update(line.split()[1].decode() for line in lines)
            self.bytes += sum(map(len, lines))
            return lines

        patch.setattr(LineBuffer, "take", counted)


@pytest.fixture
def operators(system: System) -> None:
    Path(system.folder, "counted.py").write_text(OPERATORS)


@pytest.mark.usefixtures("operators")
@pytest.mark.parametrize(
    ("operator", "storage", "most_bytes"), [("Passes", {}, 3600), ("Keeps", {"read": 2, "write": 3}, 6100)]
)
@pytest_twisted.ensureDeferred
async def test_lines_of_a_chain(
    system: System, monkeypatch: pytest.MonkeyPatch, operator: str, storage: dict[str, int], most_bytes: int
) -> None:
    """Alone, a chain of three takes seven lines and their replies, and one for each call that a storage node answers.

    A later step's read of what its run has written is none of these. A hundred chains at once took 600 lines between
    scheduler and workers when each went alone.
    """
    system.storage.group.put("a", "")
    patient = Timing(choose_after=5.0)  # after a longer step the scheduler is asked who executes the next one
    system.start(0, tuple(system.worker(id, timing=patient) for id in ("w1", "w2")))
    line = f'run a {operator} {operator} {operator} {{"wait": 10}}'

    async def run_alone():
        """The run's end can overtake the report of a worker that is still connecting to the scheduler."""
        assert isinstance(await system.ask(line), Ok)
        await until(lambda: not any(node.reports.waiting for node in system.nodes if node is not system.scheduler))

    await run_alone()  # from now on all are connected
    sizes = []
    for _ in range(3):
        alone = Counted(monkeypatch)
        await run_alone()
        counted = {verb: alone.lines[verb] for verb in (*BETWEEN_NODES, "several", "read", "write")}
        assert counted == {**BETWEEN_NODES, "several": 0, "read": 0, "write": 0, **storage}
        sizes.append(alone.bytes)
    assert min(sizes) < most_bytes  # the nodes' periodic lines may fall into a run
    for module in ("dida.protocols.line_server", "dida.worker.server.node"):
        monkeypatch.setattr(
            f"{module}.TIME_SLICE_SECONDS", 1.0
        )  # else the processor's speed decides how much shares a line
    at_once = Counted(monkeypatch)
    await gatherResults([system.ask(line) for _ in range(100)])
    assert at_once.lines["run"] == 100
    assert sum(at_once.lines[verb] for verb in (*BETWEEN_NODES, "several")) <= 50
