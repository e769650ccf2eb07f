"""On PYTHONPATH, this takes the modules and calls that Windows lacks away from every Python process."""

import asyncio  # noqa: F401 - it picks its implementation by the platform's name
import os
import select
import signal
import socket
import sys
import time

import billiard.compat  # noqa: F401 - the same holds for this dependency of Celery

for module, names in (
    (os, "fork register_at_fork setsid killpg fchmod fdatasync statvfs sysconf pread pwrite waitid posix_spawn"),
    (os, "O_CLOEXEC O_DIRECTORY O_NOFOLLOW WNOHANG"),
    (select, "poll epoll POLLRDHUP"),
    (signal, "SIGKILL SIGSTOP SIGHUP SIGUSR1 SIGALRM SIGCHLD SIGPIPE SIGQUIT setitimer getitimer pthread_sigmask"),
    (socket, "MSG_DONTWAIT TCP_USER_TIMEOUT"),
    (time, "clock_gettime CLOCK_BOOTTIME CLOCK_MONOTONIC"),
):
    for name in names.split():
        vars(module).pop(name, None)

sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "readline"]))
