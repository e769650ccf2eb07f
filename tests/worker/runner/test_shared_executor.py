"""Which calls the default executor of the shared loop makes while it is full."""

from threading import Event

import pytest
import pytest_twisted

from dida.protocols.wire.chains import Ended
from dida.worker.runner import loops
from dida.worker.runner.executor import SharedExecutor
from tests.worker.test_loops import put
from tests.worker.test_node import stage as stage


@pytest.fixture
def released():
    event = Event()
    yield event
    event.set()


def test_a_call_that_is_cancelled_while_it_waits_is_never_made_and_holds_up_no_other(released):
    made = []
    with SharedExecutor(size=1) as executor:
        executor.submit(released.wait)
        cancelled, later = (executor.submit(made.append, name) for name in ("cancelled", "later"))
        cancelled.cancel()
        released.set()
    assert (made, later.done()) == (["later"], True)


@pytest_twisted.ensureDeferred
async def test_a_task_gets_a_thread_while_another_has_filled_the_executor(stage, monkeypatch, released):
    executor = SharedExecutor(size=1)
    monkeypatch.setattr(loops, "SharedExecutor", lambda: executor)
    monkeypatch.setattr("sys.released", released, raising=False)
    put(
        stage,
        Fills="import sys; asyncio.get_running_loop().run_in_executor(None, sys.released.wait); return ''",
        Asks="import sys; asyncio.get_running_loop().run_in_executor(None, sys.released.set); return ''",
    )
    assert isinstance(await stage.outcome(stage.request("Fills@w1", "Asks@w1")), Ended)
    assert released.wait(30)
