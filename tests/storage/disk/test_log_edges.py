"""Edge cases of the write-ahead log, in which a mistake would lose or repeat data without any error."""

import errno
import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from dida.storage.disk.log import (
    HEADER,
    NEWEST_SEGMENT_FILE,
    Found,
    Log,
    Rot,
    encode,
    later_mark,
    path_of,
    read,
    segments,
)


def live(folder, *contents, **options):
    """Start, sync each content, and stop. Return the position of each frame."""
    positions = []
    with closing(Log(folder, read(folder), **options)) as log:
        for content in contents:
            positions.append(log.end)
            log.write(content)
            log.sync()
    return positions


def overwrite(folder, position, data):
    start = max(each for each in segments(folder) if each <= position)
    with path_of(folder, start).open("r+b") as file:
        file.seek(position - start)
        file.write(data)


def test_a_good_frame_in_the_wrong_place_counts_as_corruption(tmp_path):
    first, second, _ = live(tmp_path, b"one\n", b"two\n", b"")
    overwrite(tmp_path, second, encode(first, first, b"one\n"))
    with pytest.raises(Rot, match="can't be read"):
        read(tmp_path)


def test_the_closing_frame_reveals_corruption_in_a_later_segment(tmp_path):
    live(tmp_path, b"one\n")
    position, _ = live(tmp_path, b"two\n", b"")
    overwrite(tmp_path, position + HEADER.size, b"?")
    with pytest.raises(Rot, match="can't be read"):
        read(tmp_path)


def test_the_mark_of_a_torn_frame_does_not_count():
    assert later_mark(bytes(32) + encode(32, 32, b"torn\n")[:-8], start=0, position=0) == 0


def test_a_missing_segment_is_noticed_although_no_later_frame_covers_it(tmp_path):
    _, second = live(tmp_path, b"one\n", b"two\n", segment=1)
    path_of(tmp_path, second).unlink()
    with pytest.raises(Rot, match=f"{second:016x} is missing"):
        read(tmp_path)


def test_a_checkpoint_without_any_log_counts_as_corruption(tmp_path):
    with pytest.raises(Rot, match="is missing"):
        read(tmp_path, since=8)


def test_a_checkpoint_and_the_rest_of_the_log_have_each_line_once(tmp_path):
    """A start copies the last line into its new segment, since no mark covers it."""
    live(tmp_path, b"one\n", b"two\n")
    live(tmp_path, b"three\n")
    split = segments(tmp_path)[-1]
    before, after = read(tmp_path, upto=split), read(tmp_path, since=split)
    assert before.content + before.beyond == b"one\n"
    assert after.content + after.beyond == b"two\nthree\n"


def test_a_checkpoint_does_not_read_later_segments(tmp_path):
    _, second, third, _ = live(tmp_path, b"one\n", b"two\n", b"three\n", b"four\n", segment=1)
    overwrite(tmp_path, third + HEADER.size, b"?")
    assert read(tmp_path, upto=second).content == b"one\n"


def test_the_next_segment_begins_behind_a_torn_end(tmp_path):
    """Earlier releases expect it there too."""
    (position,) = live(tmp_path, b"torn\n")
    os.truncate(path_of(tmp_path, 0), position + 3)
    assert read(tmp_path).end == position + 8


def test_a_segment_ends_when_it_has_reached_its_size(tmp_path):
    live(tmp_path, *[b"8 bytes\n"] * 6, segment=HEADER.size + 2 * 32)
    assert segments(tmp_path) == [0, 88, 184]
    assert (tmp_path / NEWEST_SEGMENT_FILE).read_text() == path_of(tmp_path, 184).name


def test_only_synced_content_needs_a_closing_frame(tmp_path):
    with closing(Log(tmp_path, Found())) as log:
        assert not log.unmarked
        log.write(b"line\n")
        assert not log.unmarked
        log.sync()
        assert log.unmarked


@pytest.mark.parametrize(("error", "can_make_room"), [(errno.EIO, True), (errno.ENOSPC, False)])
def test_a_failed_write_is_repeated_only_if_room_was_made(error, can_make_room, tmp_path, monkeypatch):
    with closing(Log(tmp_path, Found(), on_full=lambda: can_make_room)) as log, monkeypatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=[OSError(error, ""), 32]))
        with pytest.raises(OSError) as raised:
            log.write(b"line\n")
    assert raised.value.errno == error


def test_no_segment_stays_open(tmp_path, monkeypatch):
    """Its space would stay in use after a checkpoint has deleted it."""
    monkeypatch.setattr(os, "open", opened := Mock(wraps=os.open))
    monkeypatch.setattr(os, "close", closed := Mock(wraps=os.close))
    live(tmp_path, b"one\n", segment=1)
    assert closed.call_count == sum(
        not str(call.args[0]).endswith(NEWEST_SEGMENT_FILE) for call in opened.call_args_list
    )
