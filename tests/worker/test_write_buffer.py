"""The transaction that atomic steps in a row build together."""

from dida.base.versions import Version
from dida.protocols.wire.messages import Commit
from dida.worker.core.write_buffer import UNCOMMITTED, WriteBuffer

FIRST, SECOND = Version(1, 2), Version(2, 2)


def after_one_step():
    buffer = WriteBuffer()
    buffer.add({"read": FIRST, "written": FIRST}, {"written": "1"})
    return buffer


def test_a_step_that_is_dropped_leaves_nothing_behind():
    accepted = after_one_step()
    accepted.copy().add({"read": SECOND, "other": None}, {"written": "2", "other": "3"})
    assert accepted == after_one_step()


def test_a_key_keeps_its_first_check_and_all_its_values():
    buffer = after_one_step()
    buffer.add({"written": UNCOMMITTED}, {"written": None})
    assert (buffer.checks["written"], buffer.writes, buffer.usable) == (FIRST, {"written": ["1", None]}, True)


def test_steps_that_have_read_different_versions_share_no_commit():
    buffer = after_one_step()
    buffer.add({"read": SECOND}, {})
    assert not buffer.usable


def test_steps_with_too_many_keys_share_no_commit():
    buffer = after_one_step()
    buffer.add({}, dict.fromkeys(map(str, range(Commit.max_keys - 2)), "1"))
    assert buffer.usable
    buffer.add({"one more": None}, {})
    assert not buffer.usable
