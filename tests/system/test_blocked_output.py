"""The long-running commands exit although nobody reads their output."""

import os
import signal
from contextlib import contextmanager, suppress

import pytest

from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.usefixtures("fresh_interpreters")]


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    yield made
    made.power_off()


@pytest.fixture
def pipe():
    reading, writing = os.pipe()
    yield writing
    os.close(reading)
    os.close(writing)


@contextmanager
def started(machine, words, pipe, variables=None):
    with machine.popen([*DIDA, *words], variables, stdout=pipe, stderr=pipe) as process:
        try:
            yield process
        finally:
            process.kill()


def fill(pipe):
    """Fill it through a file of its own, so that the command's end stays blocking."""
    with open(os.open(f"/proc/self/fd/{pipe}", os.O_WRONLY | os.O_NONBLOCK), "wb", 0) as file:
        for size in (4096, 1):
            with suppress(BlockingIOError):
                while file.write(b"x" * size):
                    pass


@pytest.mark.parametrize("arguments", [["--quiet"], ["script"]])
def test_up_stops(machine, pipe, arguments):
    (machine.folder / "script").write_text("write 13 1\n")
    words = ["up", "--storage-nodes", "1", "--worker-nodes", "1", "--ports", str(free_port()), *arguments]
    with started(machine, words, pipe) as up:
        until("it has started", (machine.folder / ".dida/system.json").exists)
        fill(pipe)
        up.send_signal(signal.SIGTERM)
        assert up.wait(40) == 130
    machine.await_silence()


@pytest.mark.parametrize("command", ["server", "worker"])
def test_a_container_that_cannot_start_exits(machine, pipe, command):
    fill(pipe)
    with started(machine, [command], pipe, {"DIDA_SERVERS": "", "DIDA_URL": ""}) as process:
        assert process.wait(40) == 2
