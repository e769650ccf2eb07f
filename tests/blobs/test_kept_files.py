"""A kept file stays until a program deletes it, however often its step is repeated."""

from hashlib import sha256

import pytest

import dida
from dida.blobs.handle import reference_of
from dida.blobs.store import store_at


@pytest.fixture
def is_kept(dida_client):
    return lambda blob: store_at(dida_client.system.catalog.blobs).is_kept(reference_of(blob))


def token_in_0_12(key, number):
    return sha256(f"{key}/{number}".encode()).hexdigest()[:16]


def test_a_retry_does_not_take_its_own_file_for_the_old_one(dida_client, is_kept):
    first = dida_client.blobs.put(b"first", keep=True)
    database = {"avatar": first.reference}

    @dida.task(retries=2)
    def set_avatar(ctx: dida.Context) -> None:
        old, database["avatar"] = database["avatar"], ctx.blobs.put(b"second", keep=True).reference
        ctx.blobs.delete(dida.Blob(old))
        if ctx.attempt < 3:
            raise ConnectionError

    set_avatar.enqueue().value()
    assert (is_kept(first), is_kept(dida.Blob(database["avatar"]))) == (False, True)


@pytest.mark.parametrize("failures", [0, 1])
def test_a_step_can_delete_a_file_that_it_has_just_stored(dida_client, is_kept, failures):
    @dida.task(retries=1)
    def convert(ctx: dida.Context) -> str:
        scratch = ctx.blobs.put(b"scratch", keep=True)
        if ctx.attempt <= failures:
            raise ConnectionError
        ctx.blobs.delete(scratch)
        return scratch.reference

    assert not is_kept(dida.Blob(convert.enqueue().value()))


@pytest.mark.parametrize("shows_handle", [True, False])
def test_a_skipped_once_gives_no_two_uploads_one_token(dida_client, shows_handle):
    seen = []

    @dida.task(retries=1)
    def store(ctx: dida.Context) -> None:
        def upload():
            seen.append(blob := ctx.blobs.put(b"same", keep=True))
            return blob.reference if shows_handle else None

        ctx.once("upload", upload)
        seen.append(blob := ctx.blobs.put(b"same", keep=True))
        ctx.state.set("copy", blob)
        if ctx.attempt == 1:
            raise ConnectionError

    store.enqueue().value()
    inside, first, second = seen
    assert inside != first == second


def test_a_step_that_began_on_0_12_replays_the_same_handles(dida_client):
    @dida.task
    def store(ctx: dida.Context) -> bool:
        def fail():
            ctx.blobs.put(b"lost", keep=True)
            raise KeyError

        blobs = [ctx.blobs.put(b"first", keep=True)]
        with pytest.raises(KeyError):
            ctx.once("fails", fail)
        blobs.append(ctx.blobs.put(b"third", keep=True))
        return [reference_of(blob).token for blob in blobs] == [token_in_0_12(ctx.idempotency_key, n) for n in (0, 2)]

    assert store.enqueue().value()
