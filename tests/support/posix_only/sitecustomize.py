"""On PYTHONPATH, this takes the Linux-only calls and /proc away from every Python process."""

import errno
import sys
from importlib import import_module

# `select` comes before `socket`, whose import chooses the default selector.
for module, names in (
    ("os", "fdatasync pipe2 posix_fallocate pidfd_open memfd_create eventfd sched_getaffinity O_PATH"),
    ("select", "epoll EPOLLIN POLLRDHUP"),
    ("signal", "pidfd_send_signal"),
    ("socket", "TCP_QUICKACK TCP_KEEPIDLE TCP_USER_TIMEOUT AF_NETLINK"),
    ("time", "CLOCK_BOOTTIME"),
):
    for name in names.split():
        vars(import_module(module)).pop(name, None)


def _refuse(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        if sys._getframe(1).f_globals["__name__"].startswith("psutil"):  # it has other sources on other systems
            return
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in ("prctl", "syscall", "inotify_init1"):
        raise AttributeError(arguments[1])


sys.addaudithook(_refuse)
