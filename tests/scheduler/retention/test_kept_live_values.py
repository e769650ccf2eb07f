"""Streams, published values and replies lose nothing at their limits, and only the oldest beyond them."""

import pytest

from dida.protocols.wire.live import ITEM_BYTES, Items
from dida.scheduler.ledger.belongings import answers, streams
from dida.scheduler.ledger.store.rows import Chunk
from tools.harness.ledgers import StoredLedger

ITEM = "1" * 1000
CHUNK_BYTES = streams.CHUNK_OVERHEAD_BYTES + ITEM_BYTES + len(ITEM)


@pytest.fixture
def it():
    return StoredLedger()


def emit(it, *runs):
    """Append an item for each run, with a failover before each, and return the run and offset of those that stay."""
    for run in runs:
        it.advance()
        it.fail_over()
        it.jobs.streams.append(run, it.jobs.all[run], Items(0, values=[ITEM]))
    chunks = [chunk for chunk in it.ledger.table[Chunk].values() if chunk.items.values]
    return {(chunk.run, chunk.items.offset) for chunk in chunks}


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_a_stream_over_its_limit_loses_its_own_oldest_item(it, missing_bytes, monkeypatch):
    monkeypatch.setattr(streams, "MAX_BYTES", 2 * CHUNK_BYTES - missing_bytes)
    other, run = it.submit(), it.submit()
    items = [(run, 1), (run, 2), (other, 1)]
    assert emit(it, other, run, run) == set(items[missing_bytes:])


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_all_streams_over_their_limit_lose_the_oldest_item_of_any(it, missing_bytes, monkeypatch):
    monkeypatch.setattr(streams, "MAX_TOTAL_BYTES", 3 * CHUNK_BYTES - missing_bytes)
    other, run = it.submit(), it.submit()
    items = [(other, 1), (run, 1), (run, 2)]
    assert emit(it, other, run, run) == set(items[missing_bytes:])


@pytest.mark.parametrize(("limit", "value"), [("MAX_REPLIES", 2), ("MAX_REPLY_BYTES", 20)])
def test_one_reply_too_many_displaces_the_oldest(it, limit, value, monkeypatch):
    monkeypatch.setattr(answers, limit, value)
    run = it.submit()
    for request, dropped in (("c", []), ("b", []), ("a", ["c"])):
        it.jobs.answers.reply(run, request, "1" * 10)
        it.advance()
        it.fail_over()
        assert it.jobs.answers.trim(run) == dropped


def test_one_published_name_too_many_displaces_the_one_that_changed_longest_ago(it):
    run = it.submit()
    for number in range(answers.MAX_NAMES):
        assert it.jobs.answers.publish(run, f"name{number}", "1") == []
    assert it.jobs.answers.publish(run, "name0", "2") == []
    assert it.jobs.answers.publish(run, "new", "1") == [(run, answers.TOO_MANY_NAMES)]
    assert it.jobs.answers.published[run].keys() & {"name0", "name1"} == {"name0"}


@pytest.mark.parametrize(("missing_bytes", "names"), [(0, ["small", "large", "new"]), (1, ["small", "new"])])
def test_all_published_values_over_their_limit_lose_the_largest(it, missing_bytes, names, monkeypatch):
    monkeypatch.setattr(answers, "MAX_TOTAL_BYTES", 3 * answers.ROW_BYTES + 102 - missing_bytes)
    run = it.submit()
    for name, value in (("small", "1"), ("large", "1" * 100), ("new", "1")):
        it.jobs.answers.publish(run, name, value)
    assert list(it.jobs.answers.published[run]) == names
