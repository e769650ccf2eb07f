"""Streams, the records of `once` and published values stay bounded, and a reader learns exactly what it has missed."""

from random import Random

import pytest

import dida
from dida.errors import Unavailable
from dida.protocols.wire.live import Emit, Items, Once
from dida.scheduler.ledger.belongings import answers, streams
from dida.scheduler.ledger.steps import attempts
from dida.scheduler.ledger.store.rows import OnceRecord, Published
from tests.support.examples import examples
from tools.harness.ledgers import StoredLedger


def started(ledger):
    run = ledger.submit(id=f"id{ledger.jobs.number}")
    ledger.advance()
    return ledger.jobs.all[run]


def counted(ledger, run, after):
    """Return the number of items that a reader gets or is told of, from an offset on."""
    total = 0
    while page := ledger.jobs.streams.read(run, after):
        total += sum(len(items.values) + items.missing for items in page)
        after = page[-1].offset + max(0, len(page[-1].values) - 1)
    return total


@pytest.mark.parametrize("seed", range(examples(10)))
def test_a_gap_counts_every_item_that_its_reader_has_missed(seed, monkeypatch):
    monkeypatch.setattr(streams, "MAX_BYTES", 3000)
    random = Random(seed)
    ledger = StoredLedger()
    run = started(ledger).id
    emitted = 0
    emitted_by_offset = {0: 0}
    for _ in range(80):
        items = random.choice(
            [
                Items(0, values=["1"] * random.randint(1, 5)),
                Items(0, "gap", missing=random.randint(1, 500)),
                Items(0, "superseded", superseded=[(1, 1)]),
            ]
        )
        ledger.jobs.streams.append(run, ledger.jobs.all[run], items)
        emitted += len(items.values) + items.missing
        emitted_by_offset[ledger.jobs.streams.last(run)] = emitted
        if random.random() < 0.2:
            ledger.advance()
            ledger.fail_over()
    ledger.advance()
    ledger.fail_over()
    for offset, before in emitted_by_offset.items():
        assert counted(ledger, run, offset) == emitted - before


def test_the_note_of_dropped_notices_is_bounded(monkeypatch):
    monkeypatch.setattr(streams, "MAX_BYTES", 3000)
    ledger = StoredLedger()
    job = started(ledger)
    for _ in range(3000):
        ledger.jobs.streams.append(job.id, job, Items(0, "gap", missing=7))
    ledger.advance()
    ledger.fail_over()
    assert counted(ledger, job.id, 0) == 21_000
    assert sum(map(len, ledger.records.values())) < 10_000


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_failed_once_examines_only_its_own_items(monkeypatch, fails_over):
    examined = []
    supersede = streams.Streams._after

    def after(self, run, offset):
        for chunk in supersede(self, run, offset):
            examined.append(chunk)
            yield chunk

    monkeypatch.setattr(streams.Streams, "_after", after)
    ledger = StoredLedger()
    job = started(ledger)
    for number in range(200):
        name = f"call {number}"
        ledger.jobs.attempts.emit(Emit(run=job.execution_id, first=3 * number, values=["1"], once=(name,)), True)
        if fails_over and number == 100:
            ledger.advance()
            ledger.fail_over()
        ledger.jobs.attempts.emit(Emit(run=job.execution_id, first=3 * number + 1, values=["2"], once=(name,)), True)
        ledger.jobs.attempts.once(Once(run=job.execution_id, name=name, failed=True), True)
        ledger.jobs.attempts.emit(Emit(run=job.execution_id, first=3 * number + 2, values=["3"], once=(name,)), True)
        ledger.jobs.attempts.once(Once(run=job.execution_id, name=name, value=" 1"), True)
    assert len(examined) == 400
    ledger.advance()
    ledger.fail_over()
    notices = [each.items.superseded for each in supersede(ledger.jobs.streams, job.id, 0) if each.items.superseded]
    assert notices == [[(4 * number + 1, 4 * number + 2)] for number in range(200)]


def test_all_records_of_once_are_bounded_and_a_call_is_refused_before_it_is_made(monkeypatch):
    monkeypatch.setattr(attempts, "MAX_ONCE_BYTES_TOTAL", 10_000)
    ledger = StoredLedger()
    first, second, third = (started(ledger) for _ in range(3))
    assert ledger.jobs.attempts.once(Once(run=second.execution_id, name="a"), True) == (True, None)
    ledger.jobs.attempts.once(Once(run=first.execution_id, name="a", value="x" * 10_000), True)
    ledger.advance()
    ledger.fail_over()
    with pytest.raises(Unavailable, match="all runs"):
        ledger.jobs.attempts.once(Once(run=third.execution_id, name="a"), True)
    assert ledger.jobs.attempts.once(Once(run=second.execution_id, name="a", value="made"), True) == (True, "made")
    assert ledger.jobs.attempts.once(Once(run=second.execution_id, name="a"), True) == (True, "made")
    ledger.finish(first.id)
    assert ledger.jobs.attempts.once(Once(run=third.execution_id, name="a"), True) == (True, None)
    assert len(ledger.ledger.table[OnceRecord]) == 1


def test_all_published_values_are_bounded_and_the_flow_that_loses_one_is_told(dida_client, monkeypatch):
    monkeypatch.setattr(answers, "MAX_TOTAL_BYTES", 10_000)

    @dida.flow
    async def shows(flow, size: int) -> None:
        flow.publish("value", "x" * size)
        await flow.signal("end")

    small = dida_client.submit(shows, 1)
    runs = [dida_client.submit(shows, 3000) for _ in range(2)]
    dida_client.system.durable.crash()
    runs += [dida_client.submit(shows, 3000) for _ in range(3)]
    rows = dida_client.system.durable.ledger.table[Published].values()
    assert sum(len(row.value) for row in rows) <= 10_000
    assert small.published("value") == "x"
    assert runs[-1].published("value") == "x" * 3000
    losers = [run for run in runs if run.published("value") is None]
    assert len(losers) == 2
    for run in losers:
        assert "published value" in run.status()["warnings"][0]
