"""The caller's side of the outbox: `db.submit`, waiting for an unsent row, and the relay of `dida_client`."""

from contextlib import suppress

import pytest

from dida.client.lowlevel import ask_leader
from dida.client.requests.conversation import Conversation
from dida.client.sync import Client
from dida.errors import BadRequest, IdInUse, InvalidValue, NoSuchRun, TimedOut, UserError
from dida.process.clock import time_of_day
from dida.protocols.wire.options import options_of
from dida.sql.sender import envelope_for
from dida.testing import local_client
from dida.testing.memory import ADDRESS
from tests.sql.support.sending import length, unsent


def commit_two_of_four(db):
    with suppress(KeyError), db.begin():
        with db.begin():
            db.submit(length, "released, then rolled back")
        raise KeyError
    with db.begin():
        first = db.submit(length, "a")
        with suppress(KeyError), db.begin():
            db.submit(length, "rolled back")
            raise KeyError
        with db.begin():
            return [first, db.submit(length, "bb")]


def test_rows_follow_transactions_and_savepoints(site, db):
    ids = site.call(lambda: commit_two_of_four(db))
    assert [each.run_id for each in unsent(db)] == ids


def test_dida_client_runs_only_what_was_committed(site, db, dida_client):
    ids = site.call(lambda: commit_two_of_four(db))
    assert [dida_client.find(id).value() for id in ids] == [1, 2]
    assert len(dida_client.runs().runs) == 2
    assert unsent(db) == []


def test_dida_client_relays_in_a_transaction_that_never_commits(site, db, dida_client):
    def test():
        with suppress(KeyError), db.begin():
            assert dida_client.find(db.options(delay="1d").submit(length, "x" * 2**20)).value() == 2**20
            raise KeyError

    site.call(test)


def test_a_row_has_the_whole_input_the_options_and_an_absolute_start(site, db):
    text = "🐧\0%s:x" + "y" * 2**20

    def submit():
        with db.begin():
            db.options(queue="mail", tags={"a": "1"}).options(delay="1h", tags={"b": "2"}).submit(length, text)

    before = time_of_day()
    site.call(submit)
    (row,) = unsent(db)
    assert before <= row.start_at - 3600 <= time_of_day()
    assert row.request.input == text
    options = options_of(row.request_at(row.start_at - 5))
    assert (options["queue"], options["tags"], options["delay"]) == ("mail", {"a": "1", "b": "2"}, 5)


@pytest.mark.parametrize("orm", ["async"])
def test_an_async_session_gets_its_rows_even_from_callers_that_cannot_await(site, db):
    async def request():
        async with site.sessions.begin() as session:
            awaited = await db.using(session).submit(length, "a")
            savepoint = await session.begin_nested()
            db.using(session).submit(length, "rolled back")
            await savepoint.rollback()
            return [awaited, db.using(session).submit(length, "b")]

    ids = site.run(request())
    assert [each.run_id for each in unsent(db)] == ids
    with local_client() as client:
        ids = site.run(request())
        assert {each.run for each in client.runs().runs} == set(ids)


@pytest.mark.parametrize(("orm", "backend"), [("django", "sqlite")])
def test_mistakes_are_refused_at_the_insert(db):
    for name, value in {"key": "k", "unique": "k", "debounce": 1, "durable": False}.items():
        with pytest.raises(BadRequest, match=name):
            db.options(**{name: value})
    with pytest.raises(InvalidValue):
        db.submit(length)
    with pytest.raises(BadRequest, match="not the name"):
        db.submit("two words")
    assert unsent(db) == []
    db.execute("DROP TABLE dida_outbox")
    with pytest.raises(UserError, match="migrate"):
        db.submit(length, "a")


@pytest.mark.parametrize(("orm", "backend"), [("django", "sqlite")])
def test_run_ids_differ_between_tests(db):
    with local_client() as first, local_client() as second:
        assert first.submit(length, "a").id != second.submit(length, "a").id


def test_a_client_waits_for_an_unsent_row_but_not_for_ever(dida_client, monkeypatch):
    system = dida_client.system
    system.catalog.add([length])
    row = envelope_for("abc", "length", {})
    pauses = []

    async def pause(seconds):
        pauses.append(10)

    async def relay(seconds):
        ask_leader(dida_client, row.request)

    run = Client(Conversation([str(ADDRESS.address)], "web", lambda: sum(pauses)), drive=system).find(row.run_id)
    monkeypatch.setattr(system, "pause", pause)
    with pytest.raises(TimedOut, match="dida outbox"):
        run.value(30)
    with pytest.raises(NoSuchRun, match="dida outbox"):
        run.value()
    monkeypatch.setattr(system, "pause", relay)
    assert run.value() == 3


def test_a_key_from_the_applications_own_outbox_is_an_ordinary_key():
    with local_client() as client:
        keyed = client.options(durable=True, key="dida-outbox/" + "0" * 32)
        assert keyed.submit(length, "a").id == keyed.submit(length, "a").id
        with pytest.raises(IdInUse):
            keyed.submit(length, "b")


def test_a_test_without_a_test_client_stores_its_row_as_sent(site, db, monkeypatch):
    monkeypatch.setattr("dida.client.connections.under_test.session.connect", "test")

    def send():
        with db.begin():
            db.submit(length, "a")

    site.call(send)
    assert not unsent(db) and db.rows("SELECT count(*) FROM dida_outbox") == [(1,)]
