"""When a client turns from the blob directory to the gateway."""

import errno
from unittest.mock import Mock

import pytest

from dida.blobs.access import BLOB_GATEWAY
from dida.blobs.fallback import FallbackStore
from dida.blobs.files import AccessDenied, Directory
from dida.client.connections.driver import Driver
from dida.errors import Unavailable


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
