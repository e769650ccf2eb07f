"""Running other programs with the shipped configuration files, whose ports are fixed."""

import ctypes
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tools.harness.nodes import free_port

CLONE_NEWNET = 0x40000000


def needs(program):
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


@contextmanager
def private_network():
    """Give this thread, and the processes that it starts, a loopback interface of their own."""
    libc = ctypes.CDLL(None)
    if not (hasattr(libc, "unshare") and shutil.which("ip")):
        pytest.skip("network namespaces need Linux and iproute2")
    free_port()  # reserves this process's ports where the other test processes see it
    with open("/proc/thread-self/ns/net") as original:
        if libc.unshare(CLONE_NEWNET):
            pytest.skip("network namespaces need root")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


@contextmanager
def running(*words, **options):
    with subprocess.Popen(words, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
