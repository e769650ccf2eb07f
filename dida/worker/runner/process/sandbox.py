"""Resource limits and sandboxes for operators that run in a separate process (`isolation = "process"`).

The process gets limits on memory, CPU time, open files and processes. Outside Linux, some of them may be missing. Where
the kernel allows it (Landlock, Linux 6.12), the process can signal only those that it has started.

In a sandbox it also reads only the operators, Python and some system files (see `readable`). It writes only in its
temporary folder, and makes no connections: its worker talks to the storage. The sandbox is either Landlock, which the
process enters itself, or bubblewrap, which starts it in new namespaces.

Sources: https://docs.kernel.org/userspace-api/landlock.html, https://github.com/containers/bubblewrap
"""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import subprocess
import sys
from contextlib import suppress
from threading import Thread

import dida
from dida.errors import UserError
from dida.process.clock import sleep
from dida.worker.runner.process.seccomp import LINUX, can_forbid, forbid

MAX_OPEN_FILES = 1024
MAX_EXTRA_PROCESSES = 500
"""The process limit (RLIMIT_NPROC) is this much above the machine's current count of processes and threads."""
MAX_CPU_SECONDS = 2**31 - 1
"""The highest limit on CPU time, in seconds. A much higher one would overflow in the kernel."""
SPARE_CPU_SECONDS = 2.0
"""The seconds of CPU time per core that a process gets on top of its `Confinement.seconds`."""

_CREATE, _ADD_RULE, _RESTRICT = 444, 445, 446
_VERSION = 1
_PATH_BENEATH = 1
_NO_NEW_PRIVILEGES = 38
_PARENT_DEATH_SIGNAL = 1
_SIGNALS, _ABSTRACT_SOCKETS = 2, 1
_SIGNAL_SCOPE_VERSION = 6
"""The first Landlock version that can restrict signals."""
_TCP_RULES_VERSION = 4
"""The first Landlock version that can restrict TCP connections."""
_ALL_RIGHTS_BY_VERSION = {1: 0x1FFF, 2: 0x3FFF, 3: 0x7FFF, 4: 0x7FFF, 5: 0xFFFF}
_EXECUTE_AND_READ = 0b1101
_FILE_RIGHTS = 0b111 | 0x4000 | 0x8000
"""The Landlock rights that apply to a file, as opposed to a folder: execute, write, read, truncate, ioctl."""
_BIND_AND_CONNECT = 0b11
READABLE = ("/usr", "/lib", "/lib64", "/bin", "/sbin", "/dev/urandom", "/proc")
READABLE_ETC_FILES = (
    "ld.so.cache",
    "alternatives",
    "localtime",
    "mime.types",
    "nsswitch.conf",
    "hosts",
    "ssl/certs",
    "passwd",
)
"""Files in /etc that programs need, and that have no secrets."""


class _Rules(ctypes.Structure):
    _fields_ = (("files", ctypes.c_uint64), ("net", ctypes.c_uint64), ("scoped", ctypes.c_uint64))


class _PathBeneath(ctypes.Structure):
    _pack_ = 1
    _layout_ = "ms"  # the only layout that allows packing; without bit fields it is the same
    _fields_ = (("allowed", ctypes.c_uint64), ("folder", ctypes.c_int32))


_libc = ctypes.CDLL(None, use_errno=True)


def landlock_version() -> int:
    """Return the kernel's Landlock ABI version, or 0 if it has none."""
    return max(0, int(_libc.syscall(_CREATE, None, ctypes.c_size_t(0), _VERSION))) if LINUX else 0


def readable(operators: str) -> list[str]:
    """Return the files and folders that a sandboxed operator may read. The worker's working directory is not added."""
    packages = [path for path in sys.path if os.path.basename(path) in ("site-packages", "dist-packages")]
    own = os.path.dirname(os.path.abspath(dida.__file__))
    settings = [os.path.join("/etc", name) for name in READABLE_ETC_FILES]
    found = (*READABLE, *settings, sys.prefix, sys.base_prefix, *packages, own, operators)
    return list(dict.fromkeys(map(os.path.realpath, found)))


def check(sandbox: str, operators: str, secrets: str | None) -> None:
    """Raise UserError if this machine does not support the sandbox, or if sandboxed operators could read `secrets`."""
    if sandbox == "none":
        return
    if not (LINUX and hasattr(os, "O_PATH")):
        raise UserError(f"--operator-sandbox {sandbox} needs Linux: omit the option, or run the worker in a Linux VM")
    if sandbox == "landlock" and (landlock_version() < _TCP_RULES_VERSION or not can_forbid()):
        raise UserError("--operator-sandbox landlock: not supported here: it needs Linux 6.7 with Landlock")
    if sandbox == "bwrap":
        _try(entrance(sandbox, operators, "/tmp"))  # noqa: S108 - nothing is written there
    for path in readable(operators) if secrets else ():
        if os.path.commonpath([path, os.path.realpath(secrets or "/")]) == path:
            raise UserError(f"--tls {secrets} is in {path}, which operators in the sandbox may read: move it elsewhere")


def _try(command: list[str]) -> None:
    try:
        done = subprocess.run([*command, "true"], capture_output=True, text=True, timeout=60, check=False)  # noqa: S603
        problem = done.stderr.strip() or f"exit status {done.returncode}" if done.returncode else ""
    except (OSError, subprocess.TimeoutExpired) as failed:
        problem = str(failed)
    if problem:
        raise UserError(f"--operator-sandbox bwrap: not supported here (install bubblewrap): {problem}")


def entrance(sandbox: str, operators: str, write: str, python: str = "") -> list[str]:
    """Return the command prefix that starts a process in bubblewrap, or an empty list for any other sandbox.

    `python` is the interpreter of a virtual environment, if the process uses another one than the worker.
    """
    if sandbox != "bwrap":
        return []
    seen = [path for path in (*READABLE, *readable(operators)) if not path.startswith(("/dev", "/proc"))]
    seen += [os.path.dirname(os.path.dirname(python))] if python else []
    files = [word for path in seen for word in ("--ro-bind-try", path, path)]
    alone = ["--unshare-all", "--die-with-parent", "--proc", "/proc", "--dev", "/dev"]
    kept = ["--remount-ro", "/", "--remount-ro", "/dev"]  # what is written there would be memory that no limit counts
    return ["bwrap", *alone, *files, "--bind", write, write, *kept, "--chdir", write, "--"]


def limit(memory: int, seconds: float) -> None:
    """Set the resource limits of this process, which its children inherit.

    `memory` limits each process's address space and each file's size, in bytes. The CPU limit follows from `seconds`.
    Outside Linux, a limit that the system rejects is skipped.
    """
    cpu = min(int((seconds + SPARE_CPU_SECONDS) * (os.cpu_count() or 1)) + 1, MAX_CPU_SECONDS)
    limits = [
        (resource.RLIMIT_AS, memory),
        (resource.RLIMIT_FSIZE, memory),
        (resource.RLIMIT_CPU, cpu),
        (resource.RLIMIT_NOFILE, MAX_OPEN_FILES),
        (resource.RLIMIT_CORE, 0),
    ]
    with suppress(OSError), open("/proc/loadavg", encoding="ascii") as file:
        limits.append((resource.RLIMIT_NPROC, int(file.read().split()[3].partition("/")[2]) + MAX_EXTRA_PROCESSES))
    for what, most in limits:
        hard = resource.getrlimit(what)[1]
        least = most if hard == resource.RLIM_INFINITY else min(most, hard)
        try:
            resource.setrlimit(what, (least, least))
        except (OSError, ValueError):
            if LINUX:  # macOS rejects some limits, such as that on the address space
                raise


def enclose(sandbox: str, operators: str, write: str) -> None:
    """Restrict this process's system calls and signals, as far as the kernel allows.

    With a `sandbox`, network access is restricted too. With `landlock`, the process can then read only what `readable`
    lists, and write only to the directory `write` and /dev/null. With `bwrap`, `entrance` restricts the files instead.
    """
    forbid(sandbox != "")
    version = landlock_version()
    files = _ALL_RIGHTS_BY_VERSION[min(version, 5)] if sandbox == "landlock" and version else 0
    net = _BIND_AND_CONNECT if sandbox == "landlock" and version >= _TCP_RULES_VERSION else 0
    scoped = _SIGNALS | (_ABSTRACT_SOCKETS if sandbox else 0) if version >= _SIGNAL_SCOPE_VERSION else 0
    if not (files or scoped):
        return
    rules = _Rules(files, net, scoped)
    size = 24 if version >= _SIGNAL_SCOPE_VERSION else 16 if version >= _TCP_RULES_VERSION else 8
    ruleset = _call(_CREATE, ctypes.byref(rules), ctypes.c_size_t(size), 0)
    if files:
        for path in readable(operators):
            _allow(ruleset, path, _EXECUTE_AND_READ)
        _allow(ruleset, write, files)
        _allow(ruleset, "/dev/null", files)
    if _libc.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "no new privileges")
    _call(_RESTRICT, ruleset, 0)
    os.close(ruleset)


def _allow(ruleset: int, path: str, allowed: int) -> None:
    with suppress(FileNotFoundError):
        folder = os.open(path, os.O_PATH | os.O_CLOEXEC)
        allowed &= ~0 if os.path.isdir(path) else _FILE_RIGHTS
        rule = _PathBeneath(allowed, folder)
        _call(_ADD_RULE, ruleset, _PATH_BENEATH, ctypes.byref(rule), 0)
        os.close(folder)


def _call(number: int, *arguments: object) -> int:
    result = int(_libc.syscall(number, *arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result


def end_with_parent(parent: int) -> None:
    """End this process when its parent does, even if that is killed and a thread here holds the GIL."""

    def watch() -> None:
        while os.getppid() == parent:
            sleep(0.5)
        os._exit(1)

    if LINUX and not _libc.prctl(_PARENT_DEATH_SIGNAL, signal.SIGKILL, 0, 0, 0) and os.getppid() == parent:
        return
    Thread(target=watch, daemon=True).start()
