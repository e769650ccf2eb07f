"""The option `batch`: every accepted item is in exactly one run, in the order of acceptance."""

import json
from datetime import datetime
from random import Random
from zoneinfo import ZoneInfo

import pydantic
import pytest

import dida
from dida.errors import BadRequest
from dida.protocols.wire.durable import Retry
from dida.protocols.wire.runs import CallInfo
from dida.scheduler.executions.failure import Failure
from dida.scheduler.ledger.life import batch_inputs
from tools.harness.ledgers import StoredLedger

OPTIONS = {"unique": "u", "debounce": 1.0, "max_wait": 5.0, "batch": 3}


class Collecting(StoredLedger):
    def send(self, *events, tenant="a", **options):
        return self.submit(json.dumps({"tenant": tenant, "events": events}), **OPTIONS | options)

    def events(self, run):
        return json.loads(self.jobs.all[run].input)["events"]


def test_a_batch_starts_when_it_is_full_or_due():
    it = Collecting()
    (full,) = {it.send(1), it.send(2, 3)}
    assert (it.advance(), it.events(full)) == ([full], [1, 2, 3])
    it.finish(full)
    due = it.send(4)
    assert it.advance(0.9) == []
    it.send(5)
    assert (it.advance(0.9), it.advance(0.2), it.events(due)) == ([], [due], [4, 5])


@pytest.mark.parametrize("seed", range(30))
def test_items_run_once_and_in_order_whatever_closes_their_batches(seed):
    it, rng, sent, ran, running = Collecting(), Random(seed), [], [], []

    def work(seconds):
        for run in running:
            it.finish(run)
        running[:] = it.advance(seconds)
        assert len(running) <= 1
        ran.extend((json.loads(it.jobs.all[run].input)["tenant"], each) for run in running for each in it.events(run))

    for _ in range(60):
        tenant, events = rng.choice("aab"), range(len(sent), len(sent) + rng.choice((0, 1, 1, 2, 4)))
        options = {"id": f"key{rng.random()}", "delay": rng.choice((0, 0, 0, 3.0)), "tenant": tenant}
        run = it.send(*events, **options)
        sent += ((tenant, each) for each in events)
        if rng.random() < 0.5:
            work(rng.choice((0, 0.3, 2)))
            if rng.random() < 0.3:
                it.fail_over()
            assert it.send(*events, **options) == run
    for _ in range(70):
        work(10)
    assert ran == sent


def test_a_full_batch_still_waits_for_the_delay_of_each_send():
    it = Collecting()
    run = it.send(1, delay=60.0)
    it.send(2, 3)
    assert (it.advance(59), it.advance(1)) == ([], [run])


def test_a_failed_batch_is_retried_beside_the_next_which_goes_on_collecting():
    it = Collecting()
    failed = it.send(1, 2, 3)
    it.advance()
    it.jobs.on_failure(it.jobs.all[failed], Failure("no"), 1, 0)
    waiting = it.send(4)
    it.answer(Retry(failed))
    assert (it.send(5), it.advance(), it.events(failed)) == (waiting, [failed], [1, 2, 3])


def test_a_plain_debounce_and_a_batch_never_take_each_others_input():
    it = Collecting()
    plain, batch = it.send(1, batch=None), it.send(2)
    later = it.send(3, batch=None)
    assert [it.events(run) for run in (plain, batch, later)] == [[1], [2], [3]]


def test_a_batch_closes_at_its_size_and_a_larger_send_is_not_split():
    it = Collecting()
    first, second = it.send("é" * 20_000), it.send("é" * 20_000)
    assert (first == second, it.advance()) == (False, [first])
    large = it.send("x" * 140_000, "y")
    assert (len(it.events(large)), it.jobs.all[large].not_before) == (2, it.wall)


@pytest.mark.parametrize(
    ("input", "options", "error"),
    [
        ("[1]", {"debounce": 0.0, "max_wait": 0.0}, "batch needs debounce"),
        ('{"events": [1], "dry": true}', {}, "which is 'dry' here"),
        ("{}", {}, "needs a list"),
        ("text", {}, "needs a list"),
        ("[1]", {"call": CallInfo("text")}, "needs a list"),
        ('["acme", [1]]', {}, "ambiguous"),
    ],
)
def test_a_send_that_cannot_be_batched_is_refused(input, options, error):
    it = Collecting()
    with pytest.raises(BadRequest, match=error):
        it.submit(input, **OPTIONS | options)
    assert not it.jobs.all


def test_a_batch_waits_for_the_ledgers_format():
    it = Collecting()
    it.jobs.format = 8
    with pytest.raises(BadRequest, match="batch needs ledger format 9"):
        it.send(1)


class Change(pydantic.BaseModel):
    name: str | None = None
    at: datetime | None = None


@dida.task
def push(source: Change, changes: list[Change]) -> list:
    return [[sorted(each.model_fields_set), each.at and str(each.at.tzinfo)] for each in (source, *changes)]


@dida.task
def total(rows: list[list[int]]) -> int:
    return sum(map(sum, rows))


def test_items_keep_their_shapes_however_the_call_was_written(dida_client):
    batched, source = push.options(**OPTIONS | {"batch": 9}), Change(name="s")
    lisbon = datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Lisbon"))
    run = batched.enqueue(changes=[Change(name=None, at=None)], source=source)
    assert batched.enqueue(source, [Change(), Change(at=lisbon)]).id == run.id
    assert batched.enqueue(source, changes=[Change(name="x")]).id == run.id
    assert batched.enqueue(Change(name="s", at=None), [Change()]).id != run.id
    expected = [[["name"], None], [["at", "name"], None], [[], None], [["at"], "Europe/Lisbon"], [["name"], None]]
    assert (run.value(), run.status().batch) == (expected, 9)


def test_a_batch_closes_before_its_shape_would_overflow(dida_client, monkeypatch):
    monkeypatch.setattr(batch_inputs, "MAX_UNSET_BYTES", 10)
    runs = [push.options(**OPTIONS).enqueue(Change(), [Change(name="x")]) for _ in range(2)]
    assert [run.value()[1:] for run in runs] == [[[["name"], None]]] * 2


def test_an_only_argument_is_batched(dida_client):
    batched = dida_client.options(**OPTIONS)
    first, second = batched.submit(total, [[1]]), batched.submit(total, [[2]])
    assert (first.value(), second.id) == (3, first.id)


def test_a_call_by_name_is_batched():
    it = Collecting()
    (run,) = {it.submit(f'["a",[{number}]]', call=CallInfo("args", shape="[2]"), **OPTIONS) for number in (1, 2)}
    assert it.jobs.all[run].input == '["a",[1,2]]'


def test_a_map_refuses_batch(dida_client):
    with pytest.raises(BadRequest, match="map cannot use batch"):
        list(total.options(**OPTIONS).map([[[1]]]))
