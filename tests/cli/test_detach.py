"""`dida up --detach` forks, and a child inherits every lock that another thread holds at that moment."""

import subprocess
import sys

import pytest

from tools.harness.nodes import environment

# The thread has a slow exit handler in C, where OpenSSL has one that takes a global lock.
PROGRAM = """
import ctypes, os, pathlib, threading
from dida.cli.detach import go_on_in_background

libc, key = ctypes.CDLL(None), ctypes.c_uint()
libc.pthread_key_create(ctypes.byref(key), libc.usleep)
thread = threading.Thread(target=libc.pthread_setspecific, args=(key, ctypes.c_void_p(300_000)))
thread.start()
thread.join()
counts = []
os.register_at_fork(before=lambda: counts.append(len(os.listdir("/proc/self/task"))))
go_on_in_background(pathlib.Path())
print("threads at the fork:", *counts)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
def test_the_fork_waits_until_joined_threads_have_exited(tmp_path):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment(), timeout=60)
    assert output == b"threads at the fork: 1\n"
