"""`Blob.open` in a process with several clients."""

import io
from threading import Event
from unittest.mock import Mock

import pytest

from dida.blobs import handle
from dida.blobs.references import PREFIX
from dida.errors import InvalidValue, Unavailable

BLOB = handle.Blob(f"{PREFIX}file:{'0' * 64}:7")
STORE = Mock(open=lambda reference: io.BytesIO(b"content"))


def test_a_known_store_is_tried_before_any_system_is_asked(monkeypatch):
    gone = Mock(is_known=False, find=Mock(side_effect=Unavailable("gone")))
    monkeypatch.setattr(handle, "accesses", [gone, Mock(is_known=True, find=lambda: STORE)])
    assert BLOB.open().read() == b"content"
    assert not gone.find.called


@pytest.mark.parametrize("is_known", [False, True])
def test_a_silent_system_does_not_delay_the_one_with_the_blob(monkeypatch, is_known):
    opened = Event()

    def silent():
        assert opened.wait(5)
        raise Unavailable("gone")

    monkeypatch.setattr(handle, "accesses", [Mock(is_known=is_known, find=find) for find in (silent, lambda: STORE)])
    assert BLOB.open().read() == b"content"
    opened.set()


def test_a_blob_is_not_called_missing_while_a_store_is_unreachable(monkeypatch):
    problems = (InvalidValue("no store"), Unavailable("gone"))
    monkeypatch.setattr(handle, "accesses", [Mock(is_known=False, find=Mock(side_effect=it)) for it in problems])
    with pytest.raises(Unavailable):
        BLOB.open()
