"""What deleting a run does to its receipts, on every database."""

import pytest

import dida
from dida.protocols.wire.outbox import Command
from dida.sql.administration import claim, execute
from dida.sql.schema import RECEIPTS
from dida.testing import run_chain
from tests.sql.support.sql_steps import once


@pytest.fixture(autouse=True)
def _owner(db):
    claim(db, "live")


@once
def test_a_step_whose_result_was_erased_does_not_commit_again(db, monkeypatch):
    monkeypatch.setattr("dida.functions.context.BaseContext.idempotency_key", "r1-a-0")
    bodies = []

    @dida.operator
    @db.transaction
    def pay() -> None:
        bodies.append(1)

    run_chain(pay)
    db.execute(f"UPDATE {RECEIPTS} SET run_id = 'r1-a' WHERE run_id IS NOT NULL")
    execute(db, "live", Command("erase", ("r1-a",)))
    with pytest.raises(dida.NonRetryable, match="run was deleted"):
        run_chain(pay)
    assert bodies == [1]


def test_the_owner_erases_the_results_of_a_run_and_keeps_its_fences(db):
    def insert(run, position, **columns):
        db.run(lambda connection: connection.insert(RECEIPTS, step_key=f"{run}-{position}", run_id=run, **columns))

    for run, position in [("r1-a", 0), ("r1-a", 97), ("r1-a1", 0), ("r1-A", 0)]:
        insert(run, position, digest="secret", result="secret")
    insert("r1-a", 98, fence="0/0/1/")
    others = [f"r{number}-other" for number in range(1200)]
    command = Command("erase", (*others[:600], "r1-a", *others[600:]))
    assert "belongs to another system" in execute(db, "staging", command).refusal
    assert not execute(db, "live", command).refusal
    kept = db.rows(f"SELECT run_id FROM {RECEIPTS} WHERE 'secret' IN (result, digest)")
    assert sorted(kept) == [("r1-A",), ("r1-a1",)]
    assert db.rows(f"SELECT COUNT(*), COUNT(result) FROM {RECEIPTS} WHERE run_id = 'r1-a'") == [(3, 2)]
