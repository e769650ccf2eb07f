"""A failing `Blob.open` hears every client of the process, also those of earlier tests, whose systems are gone."""

from weakref import WeakSet

import pytest

from dida.blobs import handle
from dida.client.connections import driver


@pytest.fixture(autouse=True)
def _only_own_clients():
    with pytest.MonkeyPatch.context() as patches:  # some tests undo their own patches halfway
        patches.setattr(driver, "accesses", accesses := WeakSet())
        patches.setattr(handle, "accesses", accesses)
        yield
