"""A worker whose steps are executed more than once."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

from dida.protocols.node_commands import Answer
from dida.protocols.wire.chains import Execute, Superseded
from dida.protocols.wire.messages import Epoch, Ok, Request, UpdateIf, Write, vocabulary
from tests.worker.support.node import Listener, Stage

OP = """
class Op:
    {attributes}

    def configure_storage(self, storage):
        self.storage = storage

    {kind}def process_record(self, meta, input, previous_output):
        {body}
"""


class Told(Listener):
    """A scheduler that also hears of executions that were refused."""

    vocabulary: Mapping[str, type[Request]] = {**Listener.vocabulary, **vocabulary(Superseded)}

    def __init__(self) -> None:
        super().__init__()
        self.stopped: list[Superseded] = []

    def cmd_superseded(self, request: Superseded) -> Answer:
        self.stopped.append(request)
        return Ok()


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    """The stage, set and cleared."""
    made = Stage(tmp_path, told=Told())
    yield made
    made.close()


def write(stage: Stage, body: str, attributes: str = "pass", kind: str = "", name: str = "Op") -> None:
    text = OP.format(attributes=attributes, kind=kind, body=body.replace("\n", "\n        "))
    stage.put("import asyncio\n" + text.replace("class Op", f"class {name}"))


def again(request: Execute, number: int = 1) -> Execute:
    """The request of a new execution, at the other worker."""
    return replace(request, epoch=Epoch(number, "x"), ask=True).with_step(worker="w1", attempt=number + 1)


def updates(stage: Stage) -> list[Request]:
    return [each for each in stage.storage.requests() if isinstance(each, Write | UpdateIf)]
