"""An SQL step's `ctx.blobs.delete` takes effect with its commit."""

import pytest
from django.db import transaction

import dida
from dida.blobs.handle import reference_of
from dida.blobs.store import store_at

pytestmark = pytest.mark.parametrize("backend", ["sqlite"])


@pytest.mark.parametrize("orm", ["sqlalchemy"])
@pytest.mark.parametrize("ending", ["rollback", "commit", "death after the commit"])
def test_a_file_is_released_only_by_a_commit(db, dida_client, ending):
    @dida.task
    @db.transaction
    def replace(ctx: dida.Context, old: dida.Blob) -> None:
        db.current().execute("INSERT INTO accounts VALUES (7, 0)")
        ctx.blobs.delete(old)
        if ending == "rollback":
            raise ValueError

    dida_client.system.durable.dies_after = lambda commit: ending == "death after the commit" and commit == 1
    old = dida_client.blobs.put(b"signed", keep=True)
    replace.enqueue(old).outcome()
    is_kept = store_at(dida_client.system.catalog.blobs).is_kept(reference_of(old))
    assert (is_kept, db.rows("SELECT id FROM accounts")) == ((True, []) if ending == "rollback" else (False, [(7,)]))


@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_a_step_that_is_debugged_releases_nothing(db, dida_client, monkeypatch):
    @dida.task
    @db.transaction
    def remove(ctx: dida.Context, old: dida.Blob) -> None:
        ctx.blobs.delete(old)

    monkeypatch.setattr("dida.sql.step.is_debugging", lambda: True)
    old = dida_client.blobs.put(b"signed", keep=True)
    remove.enqueue(old).value()
    assert store_at(dida_client.system.catalog.blobs).is_kept(reference_of(old))


@pytest.mark.parametrize("orm", ["django"])
def test_a_commit_hook_can_release_a_file(db, dida_client):
    @dida.task
    @db.transaction
    def remove(ctx: dida.Context, old: dida.Blob) -> None:
        transaction.on_commit(lambda: ctx.blobs.delete(old))

    old = dida_client.blobs.put(b"signed", keep=True)
    remove.enqueue(old).value()
    assert not store_at(dida_client.system.catalog.blobs).is_kept(reference_of(old))
