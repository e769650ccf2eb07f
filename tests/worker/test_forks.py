"""The processes of operators, forked from one that is ready."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred

from dida.protocols.wire.chains import Ended
from dida.worker.hosts import isolated as isolation
from tests.support.fakes import until
from tests.worker.support import forks as forks_support
from tests.worker.support.forks import ISOLATED
from tests.worker.support.node import Stage, no_pipes

forks = forks_support.forks

pytestmark = pytest.mark.system


@pytest.mark.release
@pytest_twisted.ensureDeferred
async def test_many_processes(forks: Stage) -> None:
    """They have one parent, and no descriptor of another one."""
    forks.operator("import os; return f'{os.getppid()} {sorted(os.listdir(\"/proc/self/fd\"))}'", ISOLATED)
    first = await forks.outcome(forks.request("Op@w1", left=60.0))
    ended = await forks.outcome(forks.request(*["Op@w1"] * 20, left=60.0))
    assert isinstance(first, Ended)
    assert isinstance(ended, Ended), ended
    assert {step.output for step in ended.chain} == {first.chain[0].output}
    assert len(first.chain[0].output.split()) < 9, first.chain[0].output
    parent = int(first.chain[0].output.split()[0])
    assert os.getpgid(parent) == parent, "Ctrl-C at the worker's terminal would end it, and all steps"
    await until(no_pipes)


@pytest_twisted.ensureDeferred
async def test_their_parent_is_killed(forks: Stage) -> None:
    """Nobody knows how the process ends: another worker executes the step. The next process has another parent."""
    forks.operator("import os; open(input, 'a').write(f'{os.getppid()} '); time.sleep(0.5); return 'out'", ISOLATED)
    told = forks.folder / "told"
    ending = Deferred.fromCoroutine(forks.outcome(forks.request("Op@w1", "Op@w1", input=str(told), left=60.0)))
    await until(lambda: told.exists() and told.read_text() != "")
    os.kill(int(told.read_text()), signal.SIGKILL)
    ended = await ending
    assert isinstance(ended, Ended), ended
    first, second, third = told.read_text().split()
    assert first != second == third, "w1 takes no steps for a while"
    assert forks.workers["w1"].counts["passed_on"] == 1
    await until(no_pipes)


@pytest_twisted.ensureDeferred
async def test_no_thread_is_left(forks: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """What cleans up after one process fails: others go on."""

    class NoThread:
        def __init__(self, **named: object) -> None:
            raise RuntimeError("can't start new thread")

    monkeypatch.setattr(isolation, "Thread", NoThread)
    forks.operator("time.sleep(float(input)); return 'out'", ISOLATED)
    for seconds in ("1", "0"):
        await forks.send(forks.request("Op@w1", input=seconds, left=60.0))
    await until(lambda: len(forks.told.outcomes) == 2)
    assert all(isinstance(each, Ended) for each in forks.told.outcomes)
    assert forks.workers["w1"].counts["passed_on"] == 0


@pytest_twisted.ensureDeferred
async def test_a_folder_with_an_odd_name(tmp_path: Path) -> None:
    """Its name is no valid text."""
    folder = tmp_path / os.fsdecode(b"odd\xff")
    folder.mkdir()
    stage = Stage(folder)
    try:
        stage.start("w1", timeout=30.0)
        stage.operator("return 'out'", ISOLATED)
        assert isinstance(await stage.outcome(stage.request("Op@w1", left=60.0)), Ended)
    finally:
        stage.close()
