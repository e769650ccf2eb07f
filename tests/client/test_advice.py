"""A check that is newer than a working program warns, but never fails it under `-W error`."""

import subprocess
import sys
import warnings

import pytest

import dida
from dida.client.outcomes import Started
from dida.client.requests.conversation import Conversation
from dida.errors import TIMED_OUT
from dida.protocols.wire.messages import Error


def late():
    dida.task(name="late", timeout="soon")(lambda: None)


def test_it_is_a_warning():
    with pytest.warns(dida.DidaWarning, match="invalid timeout of late"):
        late()


def test_it_is_logged_where_warnings_are_errors(caplog):
    with warnings.catch_warnings(action="error"):
        late()
    assert "invalid timeout of late" in caplog.text


NOTEBOOK = """
import dida
from dida.client.requests.conversation import Conversation

@dida.task
def square(n): ...

talk = Conversation(["localhost:1"], "session", float)
for _ in range(2):
    talk.request("1", [square], None, "")
"""


@pytest.mark.system
@pytest.mark.parametrize(("arguments", "warnings"), [(["-"], 1), (["script.py"], 0)])
def test_a_task_without_a_file_is_logged_once(tmp_path, arguments, warnings):
    (tmp_path / "script.py").write_text(NOTEBOOK)
    command = [sys.executable, *arguments]
    done = subprocess.run(command, input=NOTEBOOK, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stderr.count("square is defined in this notebook") == warnings


@pytest.mark.parametrize(("waiting_for", "warnings"), [("a worker that has cube", 1), ("a free slot in queue q", 0)])
def test_a_wait_for_an_unknown_task_is_logged_once(caplog, waiting_for, warnings):
    talk = Conversation(["localhost:1"], "session", float)
    talk.nodes.schedulers = list(talk.nodes.urls)
    wait = talk.ended(Started("r1"), 3)
    next(wait)
    for _ in range(3):
        wait.send(Error(TIMED_OUT, (), {"state": "going on", "waiting_for": waiting_for}))
    wait.close()
    assert caplog.text.count(waiting_for) == warnings
