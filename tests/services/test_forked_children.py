import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, time, types
from dida.process.forks import leave_nothing_to_children

signal.signal(signal.SIGTERM, lambda *ignored: None)
os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), signal.SIGTERM))
leave_nothing_to_children(types.SimpleNamespace(getReaders=list, getWriters=list), list, list)
if not (child := os.fork()):
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), len(signal.pthread_sigmask(signal.SIG_BLOCK, ())))
"""


@pytest.mark.system
def test_a_child_can_be_terminated_before_it_has_reset_its_handlers():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=120) == "-15 0\n"
