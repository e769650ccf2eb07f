"""Counts calls, as cProfile does, in a process that has this directory on its PYTHONPATH.

Each connection to the process's socket, in the directory CALL_COUNTS, gets the counts since the previous one. The calls
of built-in functions are listed under their callers.
"""

import cProfile
import gc
import json
import os
import socket
import sys
import threading
from collections import Counter

_profiles: list[cProfile.Profile] = []


def _profile_this_thread(*event: object) -> None:
    profile = cProfile.Profile()
    _profiles.append(profile)
    profile.enable()


def _counts() -> Counter[str]:
    counts: Counter[str] = Counter()
    gc.disable()  # a finalizer would let other threads change a profile while it is read
    entries = [entry for profile in _profiles for entry in profile.getstats()]
    gc.enable()
    for entry in entries:
        if not isinstance(entry.code, str) and entry.code.co_filename != __file__:
            built_in = sum(each.callcount for each in entry.calls or () if isinstance(each.code, str))
            counts[f"{entry.code.co_filename}:{entry.code.co_qualname}"] += entry.callcount + built_in
    return counts


def _serve(listener: socket.socket) -> None:
    before: Counter[str] = Counter()
    while True:
        with listener.accept()[0] as connection:
            counts = _counts()
            connection.sendall(json.dumps(counts - before).encode())
            before = counts


_listener = socket.socket(socket.AF_UNIX)
_listener.bind(os.path.join(os.environ["CALL_COUNTS"], str(os.getpid())))
_listener.listen()
threading.Thread(target=_serve, args=(_listener,), daemon=True).start()
if sys.version_info < (3, 12):  # since then, one profile covers all threads
    threading.setprofile(_profile_this_thread)
_profile_this_thread()
