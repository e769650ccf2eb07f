"""Reads what Linux shows of some processes and their descendants."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path


def proc_files(pids: Iterable[int], pattern: str) -> Iterator[tuple[Path, str]]:
    """Yield the path and the text of each file in the processes' directories that matches a pattern."""
    for pid in pids:
        for path in Path(f"/proc/{pid}").glob(pattern):
            with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                yield path, path.read_text()


def descendants(roots: Iterable[int]) -> Iterator[int]:
    """Yield these processes and all that descend from them."""
    for pid in roots:
        yield pid
        for _, children in proc_files([pid], "task/*/children"):
            yield from descendants(map(int, children.split()))


def proc_number(text: str, name: str) -> int:
    """Return the number on the line with that name. It is 0 if there is none, as for a process that has ended."""
    match = re.search(rf"\n{name}:\s+(\d+)", text)
    return int(match[1]) if match else 0
