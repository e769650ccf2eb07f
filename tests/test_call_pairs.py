"""Crosses what a call carries, and the ways to send many, with the outbox, retries, schedules and failovers.

`test_feature_pairs.py` does the same for the options of tasks and queues.
"""

from contextlib import closing
from pathlib import Path

import pydantic
import pytest
import sqlalchemy
from sqlalchemy.orm import sessionmaker

import dida

seen, failures = [], []


class Patch(pydantic.BaseModel):
    file: Path
    price: int | None = None


PATCH = Patch(file=Path("a.csv"))


@dida.task(queue="changes", priority=3, retries=1)
def apply(ctx: dida.Context, patch: Patch) -> int:
    if failures:
        raise failures.pop()
    seen.append((ctx.run, patch.model_dump(exclude_unset=True)))
    return len(seen)


@dida.task
def nothing(patch: Patch) -> None: ...


@dida.flow
async def mapping(flow: dida.Flow, patch: Patch) -> None:
    await flow.sleep(5)
    await flow.map(apply, [patch])


@dida.flow
async def undoing(flow: dida.Flow, patch: Patch) -> None:
    await flow.options(undo=apply).call(nothing, patch)
    raise RuntimeError


@dida.flow
async def nap(flow: dida.Flow, seconds: int) -> int:
    await flow.sleep(seconds)
    return seconds


@pytest.fixture
def d(dida_client):
    seen.clear()
    failures.clear()
    return dida_client


@pytest.fixture
def outbox(d, tmp_path):
    """Return a function that submits through the outbox, and commits."""
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db")
    dida.sql.tables(metadata := sqlalchemy.MetaData())
    metadata.create_all(engine)
    with closing(dida.sql.SQLAlchemy(sessions := sessionmaker(engine))) as db:

        def submit(*call, rolls_back=False):
            with sessions.begin() as session:
                id = db.using(session).submit(*call)
                if rolls_back:
                    session.rollback()
            return id

        yield submit
    engine.dispose()


def in_bulk():
    with dida.bulk():
        apply.enqueue(PATCH)


WAYS = {
    "enqueue": lambda d, outbox: apply.options(delay=5).enqueue(PATCH),
    "bulk": lambda d, outbox: in_bulk(),
    "map": lambda d, outbox: list(apply.map([PATCH], return_exceptions=True)),
    "outbox": lambda d, outbox: outbox(apply, PATCH),
    "schedule": lambda d, outbox: d.set_schedule("hourly", PATCH, apply, every=3600),
    "flow.map": lambda d, outbox: mapping.enqueue(PATCH),
    "compensation": lambda d, outbox: undoing.enqueue(PATCH),
}


@pytest.mark.parametrize("event", ["nothing", "a failover", "a failed attempt", "a retry by hand"])
@pytest.mark.parametrize("way", WAYS)
def test_a_call_keeps_its_unset_fields_and_its_tasks_queue(d, outbox, way, event):
    failures.extend([ValueError] * {"a failed attempt": 1, "a retry by hand": 2}.get(event, 0))
    WAYS[way](d, outbox)
    if event == "a failover":
        d.system.durable.crash()
    d.advance(3700)
    if event == "a retry by hand":
        (failed,) = d.runs(operator="apply", state="failed").runs
        d.find(failed.get("parent", failed.run) if way == "flow.map" else failed.run).retry()
        d.advance(60)

    ((run, fields),) = seen
    status = d.find(run).status()
    assert (fields, status["queue"], status["priority"]) == ({"file": Path("a.csv")}, "changes", 3)


def test_a_map_goes_on_through_failovers(d):
    values = []
    for value in nap.map(range(1, 7), concurrency=2):
        values.append(value)
        d.system.durable.crash()
    assert (values, len(d.runs().runs)) == ([1, 2, 3, 4, 5, 6], 6)


def test_a_resumed_map_has_the_failure_of_an_item_until_that_is_retried(d):
    failures.extend([ValueError] * 2)
    keyed = apply.options(key="march")
    for _ in range(2):
        with pytest.raises(dida.RunFailed):
            list(keyed.map([PATCH]))
    apply.find(key="march:0").retry()
    assert list(keyed.map([PATCH])) == [1]


def test_a_cancelled_item_is_a_failure(d):
    results = nap.options(key="k").map([1, 100], return_exceptions=True)
    assert next(results) == 1
    nap.find(key="k:1").cancel()
    assert "cancelled" in next(results).reason


def test_a_bulk_leaves_the_outbox_to_its_transaction(d, outbox):
    with dida.bulk():
        outbox(apply, PATCH, rolls_back=True)
        committed = outbox(apply, PATCH)
    d.advance(1)
    assert [run for run, _ in seen] == [committed]


def test_as_completed_waits_for_a_run_from_the_outbox_and_for_a_retried_one(d, outbox):
    failures.extend([ValueError] * 2)
    retried = apply.enqueue(PATCH)
    assert retried.outcome().reason
    d.pause_queue("changes")
    retried.retry()
    later = d.find(outbox(nap, 10))
    completed = dida.as_completed([retried, later])
    assert next(completed) is later
    d.resume_queue("changes")
    assert next(completed).value() == 1
