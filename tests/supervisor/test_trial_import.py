"""A trial import runs beside a worker, which may hold a port or a lock of the application."""

from types import SimpleNamespace

import pytest

from dida.errors import BadRequest, Unavailable
from dida.machine.project.config import Project
from dida.protocols.wire.app import App
from dida.supervisor.layout import Layout
from dida.supervisor.restarting import Replacer
from dida.supervisor.trial_import import try_imports
from tests.supervisor.support import WORKER, BusyWorkers
from tests.support.reporter import RecordingReporter

LAYOUT = Layout(WORKER, [WORKER], [], [])


def trial(problem):
    def try_import(*arguments):
        raise BadRequest(problem)

    reporter = RecordingReporter()
    control = SimpleNamespace(try_import=try_import)
    return try_imports(control, [WORKER], LAYOUT, [], App(("jobs",)), reporter), len(reporter.warnings)


@pytest.mark.parametrize(
    "problem",
    [
        "OSError: [Errno 98] Address already in use",
        "BlockingIOError: [Errno 11] Resource temporarily unavailable",
        "Timeout: The file lock 'a.lock' could not be acquired.",
        "OperationalError: database is locked",
        "IOException: IO Error: Could not set lock on file",
    ],
)
def test_a_port_or_a_lock_only_warns(problem):
    assert trial(f"jobs.py:3: {problem}") == (True, 1)


@pytest.mark.parametrize("problem", ["No module named 'filelock'", "NameError: name 'LockError' is not defined"])
def test_any_other_error_refuses_the_restart(problem):
    with pytest.raises(Unavailable, match="--no-check"):
        trial(f"lock.py:3: {problem}")


def test_no_stand_in_competes_for_the_port(tmp_path):
    control, started = BusyWorkers(), []
    control.start = lambda layout, nodes, options: started.extend(nodes)
    project = Project(worker_nodes=1)
    Replacer(control, tmp_path, project, LAYOUT, [], False, RecordingReporter(), is_exclusive=True).replace(WORKER)
    assert started == [WORKER]
