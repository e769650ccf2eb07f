"""A seccomp filter that forbids some system calls to an operator's process and its children.

Landlock covers only files, signals and TCP. This filter keeps the process from changing its worker's limits. In the
sandbox, the process also cannot open sockets, leave its process group (which is killed at the end), or get memory that
no limit counts.

Source: https://docs.kernel.org/userspace-api/seccomp_filter.html
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
from errno import EINVAL

LINUX = sys.platform == "linux" and hasattr(ctypes.CDLL(None), "prctl")
"""True if Linux's system calls are available. Elsewhere their numbers mean other calls."""
EPERM, EACCES = 1, 13
_NO_NEW_PRIVILEGES, _SET_SECCOMP, _FILTER = 38, 22, 2
_LOAD, _EQUAL, _AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_ALLOW, _REFUSE = 0x7FFF0000, 0x50000
_NUMBER, _MACHINE, _FIRST_ARGUMENT = 0, 4, 16
_FIRST_X32_SYSCALL = 0x40000000
"""The lowest system call number of the x32 ABI, whose calls are all refused."""
_MACHINES = {
    # name: its code; prlimit64, sched_setattr; setsid, setpgid, memfd_create, shmget, io_uring_setup; socket, listen
    "x86_64": (0xC000003E, (302, 314), (112, 109, 319, 29, 425), (41, 50)),
    "aarch64": (0xC00000B7, (261, 274), (157, 154, 279, 194, 425), (198, 201)),
}


def can_forbid() -> bool:
    """Return True if this is Linux on an architecture whose system call numbers the filter knows."""
    return LINUX and platform.machine() in _MACHINES


def forbid(sandbox: bool) -> None:
    """Install the seccomp filter in this process, if the machine supports it. `sandbox` selects the stricter one."""
    if not can_forbid():
        return
    machine, about_others, leaving, network = _MACHINES[platform.machine()]

    def refuse(error: int) -> tuple[int, int, int, int]:
        return _RETURN, 0, 0, _REFUSE | error

    code = [(_LOAD, 0, 0, _MACHINE), (_EQUAL, 1, 0, machine), refuse(EPERM), (_LOAD, 0, 0, _NUMBER)]
    code += [(_AT_LEAST, 0, 1, _FIRST_X32_SYSCALL), refuse(EPERM)]
    for number in (*leaving, *network) if sandbox else ():
        code += [(_EQUAL, 0, 1, number), refuse(EACCES if number in network else EPERM)]
    for number in about_others:  # the first argument is a process: 0 is the caller
        code += [(_EQUAL, 0, 4, number), (_LOAD, 0, 0, _FIRST_ARGUMENT), (_EQUAL, 1, 0, 0), refuse(EPERM)]
        code += [(_RETURN, 0, 0, _ALLOW)]
    code += [(_RETURN, 0, 0, _ALLOW)]
    text = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in code))
    program = ctypes.create_string_buffer(struct.pack("HxxxxxxQ", len(code), ctypes.addressof(text)))
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0) or libc.prctl(_SET_SECCOMP, _FILTER, program, 0, 0):
        if ctypes.get_errno() == EINVAL and not sandbox:  # the kernel or an emulator has no filters
            return
        raise OSError(ctypes.get_errno(), f"seccomp: {os.strerror(ctypes.get_errno())}")
