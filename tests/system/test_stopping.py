"""What a stop of `dida up` does to the steps that are running."""

import os
import signal

import pytest

from dida.machine.project.state import running_pid
from tests.support.apps import write
from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system
APP = """
import os, time
import dida
from dida.machine.project.locate import locate

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

def identity():
    found = locate([], None, own_certificate=True)
    return os.path.basename(found.tls) if found.urls else "lost"

note(f"import {identity()}")

@dida.operator(timeout=600)  # the default would run out before a drain of the same length
def held(name: str) -> None:
    note(f"{name} begins")
    while not os.path.exists(name):
        time.sleep(0.05)
    note(f"{name} ends {identity()}")
"""


class Project(Machine):
    def up(self, more=""):
        config = f'data = "data"\nstorage-nodes = 1\nworker-nodes = 1\n{more}\n[app]\nmodules = ["jobs"]\n'
        write(self.folder, {"jobs.py": APP, "dida.toml": config})
        self(f"up --detach --ports {free_port()}")

    def notes(self):
        return (self.folder / "notes").read_text().splitlines()

    def log(self):
        return (self.folder / ".dida/up.log").read_text()

    def begin(self, name, durable=True):
        with self.connect() as client:
            run = client.options(durable=durable).submit("held", name).id
        until("it has begun", lambda: f"{name} begins" in self.notes())
        return f"held (run {run})"

    def terminate(self):
        os.kill(running_pid(self.folder / ".dida"), signal.SIGTERM)


@pytest.fixture
def project(tmp_path):
    made = Project(tmp_path)
    yield made
    made.power_off()


@pytest.mark.release
def test_a_stop_awaits_durable_steps_which_find_their_system_throughout(project):
    project.up("tls = true")
    awaited, plain = project.begin("durable"), project.begin("plain", durable=False)
    output = project.root / "output"
    with output.open("w") as file, project.popen([*DIDA, "down"], stdout=file, stderr=file) as down:
        try:
            until("it says what it awaits", lambda: f"is finishing {awaited}" in output.read_text())
        finally:
            (project.folder / "durable").touch()
    assert down.returncode == 0
    assert "interrupting 1 run," in output.read_text()
    assert set(project.notes()) == {"import me.pem", "durable begins", "plain begins", "durable ends me.pem"}
    assert f"interrupt {plain}" in project.log()


@pytest.mark.long
def test_a_second_signal_and_wait_end_the_drain(project):
    project.up("[worker]\ndrain = 3600")
    step = project.begin("endless")
    project.terminate()
    until("it says what it awaits", lambda: f"is finishing {step}" in project.log())
    project.terminate()
    project.await_silence(60)
    assert f"interrupt {step}" in project.log()
    for count, seconds in enumerate(("0", "1"), 2):
        project("up --detach --ports " + str(free_port()))
        until("it runs again", lambda: project.notes().count("endless begins") == count, 60)  # noqa: B023
        assert "interrupting 1 run" in project(f"down --wait {seconds}")


@pytest.mark.parametrize("is_stopping", [True, False])
def test_the_stop_of_a_killed_supervisor_is_orderly(project, is_stopping):
    project.up()
    step = project.begin("first")
    if is_stopping:
        project.terminate()
        until("it says what it awaits", lambda: f"is finishing {step}" in project.log())
    os.kill(running_pid(project.folder / ".dida"), signal.SIGKILL)
    project.becomes("down", f"the system is stopping, and waits for {step}")

    output = project.root / "output"
    with output.open("w") as file, project.popen([*DIDA, "up"], stdout=file, stderr=file) as up:
        try:
            until("the next one names the run", lambda: step in output.read_text())
        finally:
            up.kill()
    send = "import dida; dida.connect().options(durable=True).submit('held', 'second')"
    assert project.popen([DIDA[0], "-c", send]).wait() == 0

    (project.folder / "first").touch()
    project(f"up --detach --ports {free_port()}")
    until("the task that was sent meanwhile runs", lambda: "second begins" in project.notes())
    assert [note for note in project.notes() if note.startswith("first")] == ["first begins", "first ends "]
