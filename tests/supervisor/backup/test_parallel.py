"""Blobs are copied several at a time."""

from hashlib import sha256
from itertools import count
from threading import Barrier

import pytest
from msgspec import json

from dida.errors import Damaged
from dida.supervisor.backup import restoring
from dida.supervisor.backup.parallel import MAX_PENDING, Copiers
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.repository import Manifest, Repository, copy_checked


def test_results_keep_their_order_and_few_items_are_read_ahead():
    numbers = count()
    with Copiers() as copiers:
        results = copiers.map(str, zip(numbers))
        assert [next(results) for _ in range(3)] == ["0", "1", "2"]
    assert next(numbers) <= 3 + MAX_PENDING


def test_a_failure_ends_the_other_copies():
    both = Barrier(2, timeout=30)

    def copy(number):
        both.wait()
        if number == 0:
            raise Damaged("damaged")
        for _ in copiers.interruptible(iter(bytes, None)):
            pass

    with pytest.raises(Damaged), Copiers() as copiers:
        list(copiers.map(copy, [(0,), (1,)]))


def test_a_recovery_copies_several_blobs_at_once(tmp_path, monkeypatch):
    repository = Repository(str(tmp_path / "backups"))
    repository.prepare()
    contents = {sha256(content).hexdigest(): content for content in (b"a", b"b", b"c")}
    for digest, content in contents.items():
        repository.contents.write(digest, content)
    repository.write_lines("1.blobs", [json.encode((digest, digest, 1)) for digest in contents])
    together = Barrier(3, timeout=30)

    def copy(*arguments):
        together.wait()
        return copy_checked(*arguments)

    monkeypatch.setattr(restoring, "copy_checked", copy)
    assert not restoring.write_blobs(repository, Manifest(name="1", time=0), str(tmp_path / "blobs"), Progress())
