"""Behind a slow item, a map keeps large results in temporary files and goes on."""

import asyncio
import io
import subprocess
import sys
import tempfile
from types import SimpleNamespace

import pytest

import dida
from dida.client.sending import map_notices, map_window, spool
from dida.client.sending.map_window import MAX_UNREAD_SIZE, SPOOL_THRESHOLD

DELAYS = [1000, *range(20, 0, -1)]


def text_for(seconds, size):
    return f'{seconds} "é\n'.ljust(size, "x")


@dida.flow
async def late(flow: dida.Flow, seconds: int, size: int = 10_000) -> str:
    await flow.sleep(seconds)
    return text_for(seconds, size)


@dida.flow
async def late_failure(flow: dida.Flow, seconds: int, ballast: str) -> None:
    await flow.sleep(seconds)
    raise ValueError(f"after {seconds} s")


@pytest.fixture(autouse=True)
def files(monkeypatch):
    """The temporary files that have been opened, under small limits."""
    opened = []

    def open_file(**options):
        opened.append(tempfile.TemporaryFile(**options))  # noqa: SIM115 - the spool closes it
        return opened[-1]

    monkeypatch.setattr(map_window, "SPOOL_THRESHOLD", 25_000)
    monkeypatch.setattr(map_window, "MAX_UNREAD_SIZE", 45_000)
    monkeypatch.setattr(spool, "FILE_SIZE", 30_000)
    monkeypatch.setattr(spool, "TemporaryFile", open_file)
    return opened


@pytest.mark.parametrize(("size", "count"), [(10_000, 20), (500, 120)])
def test_a_map_goes_on_behind_a_slow_item_and_keeps_every_result(dida_client, size, count):
    delays = [10_000, *range(count, 0, -1)]
    results = late.map(delays, [size] * len(delays), concurrency=4)
    first = next(results)
    assert dida_client.delete_runs(all=True) == len(delays)
    assert [first, *results] == [text_for(each, size) for each in delays]


def test_failures_come_back_whole(dida_client):
    results = late_failure.map(DELAYS, ["x" * 10_000] * 21, concurrency=2, return_exceptions=True)
    first = next(results)
    assert len(dida_client.runs().runs) == 21
    for number, (seconds, error) in enumerate(zip(DELAYS, [first, *results], strict=True)):
        assert str(error).startswith(f"item {number} of late_failure.map")
        assert f"after {seconds} s" in error.reason
        with pytest.raises(dida.RunFailed) as original:
            dida_client.find(error.outcome.id).value()
        assert error.outcome == original.value.outcome


def test_results_that_are_read_in_time_need_no_file(dida_client, files):
    assert len(list(late.map(DELAYS, concurrency=1))) == 21
    assert files == []


def test_a_long_map_closes_the_files_that_it_has_read(dida_client, files, monkeypatch):
    monkeypatch.setattr(map_window, "MAX_ITEMS_AHEAD", 21)
    open_files = [sum(not file.closed for file in files) for _ in late.map(DELAYS * 4, concurrency=2)]
    assert 1 < max(open_files) < len(files) / 2
    assert open_files[-1] == 0


def test_closing_a_map_closes_its_files(dida_client, files):
    results = late.map(DELAYS, concurrency=2)
    next(results)
    results.close()
    assert {file.closed for file in files} == {True}


def test_closing_an_async_map_closes_its_files(dida_client, files):
    async def main():
        results = late.amap(DELAYS, concurrency=2)
        assert [await anext(results) for _ in range(10)] == [text_for(each, 10_000) for each in DELAYS[:10]]
        await results.aclose()
        assert {file.closed for file in files} == {True}

    asyncio.run(main())


def test_without_room_a_map_waits_says_so_once_and_loses_nothing(dida_client, monkeypatch):
    warnings = []
    monkeypatch.setattr(map_notices, "log_warning", warnings.append)
    monkeypatch.setattr(spool, "disk_usage", lambda path: SimpleNamespace(free=0))
    results = late.map(DELAYS * 2, concurrency=2)
    first = next(results)
    assert len(dida_client.runs().runs) == 6
    assert [first, *results] == [text_for(each, 10_000) for each in DELAYS * 2]
    [warning] = warnings
    assert "TMPDIR" in warning


def test_a_spool_takes_a_quarter_of_the_free_space(monkeypatch):
    kept = []
    monkeypatch.setattr(spool, "disk_usage", lambda path: SimpleNamespace(free=400_000 - 10_000 * len(kept)))
    store = spool.Spool()
    while len(kept) < 10:
        kept.append(store.write("x" * 9998))
    with pytest.raises(OSError, match="25% of the free space"):
        store.write("x")
    kept.clear()
    assert store.write("x").read() == "x"


def test_a_partial_write_is_refused_and_harms_no_other_value(monkeypatch):
    class SmallFile(io.BytesIO):
        def write(self, data):
            return super().write(data[:20])

    monkeypatch.setattr(spool, "TemporaryFile", lambda **options: SmallFile())
    monkeypatch.delattr(spool.os, "pread")  # as on Windows
    store = spool.Spool()
    before = store.write("before")
    with pytest.raises(OSError, match="No space"):
        store.write("x" * 100)
    after = store.write("after")
    assert (before.read(), after.read()) == ("before", "after")


def test_a_write_after_a_read_overwrites_no_value():
    store = spool.Spool()
    first, second = store.write("first"), store.write("second")
    assert first.read() == "first"
    third = store.write("third")
    assert (second.read(), third.read()) == ("second", "third")


def test_a_spool_stores_text_in_utf_8(files):
    kept = spool.Spool().write("ж" * 1000)
    assert files[0].tell() == 2002
    assert kept.read() == "ж" * 1000


def test_at_the_real_limits_a_map_spools_after_a_few_megabytes(dida_client, files, monkeypatch):
    monkeypatch.setattr(map_window, "SPOOL_THRESHOLD", SPOOL_THRESHOLD)
    monkeypatch.setattr(map_window, "MAX_UNREAD_SIZE", MAX_UNREAD_SIZE)
    results = late.map([10_000, *range(100, 0, -1)], [60_000] * 101)
    assert len(list(results)) == 101
    assert files


def test_a_spool_keeps_a_lone_surrogate():
    name = "caf\udce9.txt"
    assert spool.Spool().write(name).read() == name


@pytest.mark.parametrize(("size", "count"), [(10_000, 20), (500, 120)])
def test_spooled_results_leave_memory(dida_client, monkeypatch, size, count):
    items = []
    item_class = map_window._Item

    def new_item(*args, **fields):
        items.append(item_class(*args, **fields))
        return items[-1]

    monkeypatch.setattr(map_window, "_Item", new_item)
    results = late.map([10_000, *range(count, 0, -1)], [size] * (count + 1), concurrency=4)
    next(results)
    spooled = [item for item in items if item.spooled is not None]
    assert spooled
    assert all(item.output is None and item.run.outcome is None for item in spooled)
    results.close()


def test_a_map_spools_again_once_there_is_room(dida_client, monkeypatch):
    free = iter([0])
    monkeypatch.setattr(spool, "disk_usage", lambda path: SimpleNamespace(free=next(free, 2**30)))
    results = late.map(DELAYS, concurrency=2)
    first = next(results)
    assert len(dida_client.runs().runs) == len(DELAYS)
    assert [first, *results] == [text_for(each, 10_000) for each in DELAYS]


@dida.flow
async def late_emoji(flow: dida.Flow, seconds: int) -> str:
    await flow.sleep(seconds)
    return "🙂".ljust(1000)


def test_wide_characters_count_with_their_size_in_memory(dida_client, files):
    assert list(late_emoji.map(DELAYS, concurrency=2)) == ["🙂".ljust(1000)] * 21
    assert files


def test_a_forked_process_neither_moves_nor_extends_the_file_that_it_shares(files, monkeypatch):
    store = spool.Spool()
    first, second = store.write("first"), store.write("second")
    position = files[0].tell()
    with monkeypatch.context() as child:
        child.setattr(spool.os, "getpid", lambda: -1)
        third = store.write("third")
        assert [third.read(), second.read(), first.read()] == ["third", "second", "first"]
    assert files[0].tell() == files[0].seek(0, io.SEEK_END) == position


@pytest.mark.system
def test_a_value_can_be_read_while_the_process_exits():
    program = """
import atexit
atexit.register(lambda: print(kept.read()))
from dida.client.sending.spool import Spool
kept = Spool().write("last")
"""
    done = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, text=True, timeout=200)
    assert (done.stdout, done.stderr) == ("last\n", "")


def test_without_room_a_map_says_nothing_while_it_is_far_from_being_held_up(dida_client, monkeypatch):
    warnings = []
    monkeypatch.setattr(map_notices, "log_warning", warnings.append)
    monkeypatch.setattr(map_window, "MAX_UNREAD_SIZE", 500_000)
    monkeypatch.setattr(spool, "disk_usage", lambda path: SimpleNamespace(free=0))
    assert list(late.map(DELAYS)) == [text_for(each, 10_000) for each in DELAYS]
    assert warnings == []


def test_without_room_a_map_that_said_nothing_at_first_warns_before_it_is_held_up(dida_client, monkeypatch):
    warnings = []
    monkeypatch.setattr(map_notices, "log_warning", warnings.append)
    monkeypatch.setattr(map_window, "MAX_UNREAD_SIZE", 150_000)
    monkeypatch.setattr(spool, "disk_usage", lambda path: SimpleNamespace(free=0))
    assert list(late.map(DELAYS)) == [text_for(each, 10_000) for each in DELAYS]
    [warning] = warnings
    assert "TMPDIR" in warning
