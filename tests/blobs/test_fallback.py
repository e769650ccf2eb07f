"""When a client turns from the blob directory to the gateway."""

import errno
from unittest.mock import Mock

import pytest

from dida.blobs.access import BLOB_GATEWAY
from dida.blobs.fallback import FallbackStore
from dida.blobs.files import AccessDenied, Directory
from dida.blobs.references import MAX_ON_LINE, PREFIX
from dida.client.connections.driver import Driver
from dida.client.effects import Pause
from dida.client.requests.conversation import Conversation
from dida.errors import Unavailable, Unreachable
from dida.protocols.wire.messages import Ok


def test_the_rest_of_a_partly_read_file_is_not_uploaded():
    def put_file(chunks, token):
        next(chunks)
        raise AccessDenied("permission denied")

    store = FallbackStore(Mock(put_file=put_file), gateway := Mock())
    with pytest.raises(AccessDenied):
        store.put_file(iter([b"first", b"rest"]), "token")
    gateway.assert_not_called()


@pytest.mark.parametrize("code", ["EACCES", "EPERM", "EROFS", "EIO"])
def test_a_forbidden_or_read_only_directory_denies_access_but_a_broken_one_does_not(tmp_path, code):
    with pytest.raises(Unavailable) as raised, Directory(str(tmp_path), "").errors():
        raise OSError(getattr(errno, code), code)
    assert isinstance(raised.value, AccessDenied) == (code != "EIO")


@pytest.mark.parametrize("is_node", [True, False])
def test_a_gateway_does_not_fall_back_to_itself(monkeypatch, is_node):
    monkeypatch.setenv(BLOB_GATEWAY, "localhost:1" if is_node else "")
    monkeypatch.setattr("dida.blobs.store.store_at", Mock())
    store = Driver.blob_store(Mock(_gateway=None), "blobs", "localhost:1")
    assert isinstance(store, FallbackStore) != is_node


@pytest.mark.parametrize("method", ["release", "is_kept", "stream"])
def test_a_denied_call_goes_to_the_gateway(method):
    directory, gateway = Mock(), Mock()
    getattr(directory, method).side_effect = AccessDenied("permission denied")
    getattr(FallbackStore(directory, lambda: gateway), method)("reference")
    getattr(gateway, method).assert_called_once_with("reference")


def conversation(now=lambda: 0.0):
    def ask_leader(request):
        yield from ()
        return Ok((), {"location": "id@blobs", "gateway": "localhost:1"})

    talk = Conversation(["localhost:2"], "session", now, 10.0)
    talk.ask_leader = ask_leader
    return talk


def use_gateway(problem, back_at):
    """Return the time at which a call with a deadline of 10 s has used a gateway that fails until `back_at`."""
    now = 0.0
    call = conversation(lambda: now).with_blobs(Mock())
    step = next(call)
    while isinstance(step, Pause) or now < back_at:
        now += getattr(step, "seconds", 0.0)
        step = next(call) if isinstance(step, Pause) else call.throw(problem)
    return now


def test_a_call_waits_for_a_restarting_gateway_until_its_deadline():
    assert 3 <= use_gateway(Unreachable("cannot connect"), back_at=3) < 10
    with pytest.raises(Unreachable):
        use_gateway(Unreachable("cannot connect"), back_at=11)


def test_an_upload_that_has_begun_is_not_repeated():
    with pytest.raises(Unavailable, match="lost"):
        use_gateway(Unavailable("lost the connection"), back_at=3)


def test_an_input_that_fits_a_line_does_not_wait_for_the_gateway():
    text = "x" * (MAX_ON_LINE + 1)
    call = conversation().stored(text)
    call.send(next(call).work())
    with pytest.raises(StopIteration) as returned:
        call.throw(Unreachable("cannot connect"))
    assert returned.value.value == text


def test_a_result_that_only_names_a_file_does_not_wait_for_the_gateway():
    output = f'["{PREFIX}file:{"0" * 64}:1"]'
    call = conversation().loaded(output, str)
    next(call)
    with pytest.raises(StopIteration) as returned:
        call.throw(Unreachable("cannot connect"))
    assert returned.value.value == output
