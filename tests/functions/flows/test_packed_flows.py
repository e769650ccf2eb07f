"""A workflow that has succeeded is packed with its calls and all its rows, and reads as it did before."""

import sys
from random import Random

import msgspec
import pytest

import dida
from dida.blobs.references import PREFIX
from dida.errors import DidaError
from dida.protocols.wire.durable import Retry, Signal, Tree
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.live import AskFlow, ReadPublished, ReadStream
from dida.protocols.wire.records import short_id
from dida.protocols.wire.runs import ListRuns, Result
from dida.protocols.wire.specs import TaskSpec
from dida.scheduler.core.blobs import named_blobs
from dida.scheduler.ledger.life import packing
from dida.scheduler.ledger.store import packs
from dida.testing import local_client

broken = set()


@dida.operator
def step(name: str) -> str:
    assert name not in broken
    return name


@dida.operator
def undo(name: str) -> None:
    assert f"undo {name}" not in broken


@dida.flow
async def inner(flow, name: str) -> str:
    flow.emit("inner")
    return await flow.call(step, name)


@dida.flow
async def order(flow, name: str) -> str:
    flow.publish("stage", await flow.options(undo=undo).call(step, "first"))
    (await flow.request("ping")).reply("pong")
    await flow.signal("go")
    try:
        return await flow.call(inner, name)
    except Exception:  # noqa: BLE001
        return "caught"


@dida.flow
async def steps(flow, names: list[str]) -> list[str]:
    return [await flow.call(step, name) for name in names]


@dida.flow
async def race(flow) -> None:
    async def loser():
        await flow.options(undo=undo, queue="q").call(step, "lost")
        await flow.sleep(100)

    await flow.first(loser(), flow.signal("end"))


def small_packs(client, loose=2):
    environment = client.system.durable.machine.election.environment
    environment.pack_rows, environment.loose_rows = 3, loose
    return client


@pytest.fixture
def d(dida_client):
    broken.clear()
    return small_packs(dida_client)


def rows(d):
    return d.system.durable.ledger.jobs.all


def age(d, count=6):
    for _ in range(count):
        d.options(durable=True).submit(step, "filler")
    d.advance(0.001)


def ordered(d, name="last"):
    run = d.submit(order, name)
    run.ask("ping", key="k")
    d.system._answer(Signal(run.id, "go", "null", "once"))
    d.system._answer(Signal(run.id, "go", "null", "once"))
    return run


def attempt(d, request):
    try:
        return msgspec.json.encode(d.system._answer(request), enc_hook=str)
    except DidaError as problem:
        return problem.code, problem.words


def everything(d, run):
    """Return all that can be read about a run and its calls."""
    found = [attempt(d, Result(short_id(run), detail=True))]
    found += [attempt(d, request) for request in (Tree(run), ReadStream(run), ReadPublished(run))]
    found += [attempt(d, AskFlow(run, "ping", "null", key)) for key in ("k", "other")]
    found += [attempt(d, Signal(run, "go", "null", key)) for key in ("once", "other")]
    for child in d.system._answer(Tree(run)).object["children"]:
        found += everything(d, child["run"]) if child.get("run") else []
    return found


@pytest.mark.parametrize("fails", [False, True], ids=["successful calls", "a failed call"])
def test_a_packed_workflow_reads_as_before(d, fails):
    small_packs(d, loose=1000)
    broken.update(["last"] * fails)
    run = ordered(d)
    before = everything(d, run.id)
    age(small_packs(d))
    assert run.id not in rows(d)
    assert everything(d, run.id) == before
    d.system.durable.crash()
    assert everything(d, run.id) == before
    assert not [key for key in d.system.durable.records if run.id in key]
    assert sum(bool(job.parent) for job in rows(d).values()) == 2 * fails


def test_the_calls_of_an_open_or_failed_workflow_stay_rows(d):
    broken.add("c")
    failed, waiting = d.submit(steps, ["a", "b", "c"]), d.submit(order, "x")
    age(d, 12)
    d.system.durable.crash()
    age(d)
    assert [job.parent for job in rows(d).values() if job.parent] == [failed.id] * 3 + [waiting.id]
    broken.clear()
    assert failed.retry().value() == ["a", "b", "c"]


def test_a_successful_workflow_stays_until_its_last_compensation_has_succeeded(d):
    d.set_queue("q")
    run = d.submit(race)
    d.pause_queue("q")
    run.signal("end")
    assert run.status()["phase"] == "done"
    age(d)
    assert run.id in rows(d)
    broken.add("undo lost")
    d.resume_queue("q")
    age(d)
    assert run.id in rows(d)
    broken.clear()
    d.find(run.status()["failed_compensations"][0]).retry().result()
    age(d)
    assert not any(job.parent or job.id == run.id for job in rows(d).values())


def test_a_packed_call_is_hidden_once_its_workflow_turns_out_to_be_sensitive(d, monkeypatch):
    run = d.submit(steps, ["secret"])
    age(d)
    jobs = d.system.durable.ledger.jobs
    (call,) = jobs.packed.calls_of(run.id)
    assert not jobs.sensitivity.covers(call)
    monkeypatch.setitem(d.system.catalog._specs, "steps", TaskSpec(is_flow=True, sensitive=True))
    assert jobs.sensitivity.covers(call)


def test_a_long_workflow_is_packed_piece_by_piece_even_across_a_failover(d):
    small_packs(d, loose=5)
    run = d.submit(steps, ["a"] * 10)
    d.advance(0.001)
    assert run.id in rows(d)
    assert len(rows(d)) == 5
    d.system.durable.crash()
    age(d, 9)
    assert not any(job.parent or job.id == run.id for job in rows(d).values())
    assert len(d.system._answer(ListRuns(operator="step", limit=100)).object["runs"]) == 19
    assert len(d.system._answer(ListRuns(limit=100)).object["runs"]) == 10


def test_only_the_calls_of_a_huge_history_are_packed(d, monkeypatch):
    monkeypatch.setattr(packing, "MAX_HISTORY_BYTES", 1000)
    run = d.submit(steps, ["a"] * 10)
    age(d)
    assert [job.id for job in rows(d).values() if job.parent or job.id == run.id] == [run.id]


def test_calls_displace_no_packed_run(d):
    d.system.durable.machine.election.environment.keep_packed = 12
    first = d.options(durable=True).submit(step, "first")
    d.submit(steps, ["a"] * 40)
    age(d)
    assert first.value() == "first"
    assert d.system.durable.ledger.jobs.packed.calls.count < 15


def test_the_sweep_still_sees_the_workflow_of_a_call_that_names_a_blob(d):
    @dida.operator
    def keeps(ctx) -> None:
        sys.stdout.write(f"{PREFIX}text:{'a' * 64}:5")

    @dida.flow
    async def outer(flow) -> None:
        await flow.call(keeps)

    run = d.submit(outer)
    age(d)
    machine = d.system.durable.machine
    assert run.id in rows(d)
    assert (named_blobs(machine), named_blobs(machine, ended_too=True)) == (set(), {"a" * 64})


def test_a_deletion_is_answered_once_all_its_packs_are_rewritten(d, monkeypatch):
    monkeypatch.setattr(packs, "MAX_REWRITES", 1)
    runs = [d.options(durable=True).submit(step, "a").id for _ in range(12)]
    durable = d.system.durable
    for run in runs[:9:3]:
        durable.ledger.jobs.erase(durable.ledger.jobs.get(run))

    def delete():
        reply = yield from durable.machine.requests.await_erasure(DeleteRuns(all=True))
        assert not durable.ledger.jobs.packed.erasing
        assert not any(map(durable.ledger.table.is_dirty, durable.ledger.jobs.packed.packs()))
        return reply

    replies = []
    durable._start(delete(), replies)
    durable.settle()
    assert replies == [None]


def test_a_packed_run_keeps_its_key_and_its_number_against_plain_runs(d):
    run = d.options(durable=True, key="order-77").submit(step, "a")
    age(d)
    assert run.id not in rows(d)
    assert d.options(key="order-77").submit(step, "a").id == run.id
    assert d.system.durable.machine.runs_numbered("r77") == [run.id]


def test_a_late_second_retry_of_a_plain_run_does_not_repeat_it_once_it_is_packed(d):
    broken.add("a")
    run, durable = d.submit(step, "a"), d.system.durable
    record = durable.machine.executions[run.id]
    broken.clear()
    assert run.retry().value() == "a"
    age(d)
    assert run.id not in rows(d)
    with pytest.raises(DidaError, match="is done"):
        durable.answer(lambda: durable.machine.requests.take_over(record, Retry(run.id)))
    assert run.id not in rows(d)


def _act(d, rng, runs):
    choice, run = rng.randrange(10), rng.choice(runs) if runs else None
    if choice < 2:
        runs.append(ordered(d, rng.choice("ab")))
    elif choice < 5 or run is None:
        runs.append(d.submit(steps, rng.choices("abcdef", k=rng.randrange(5))))
    elif choice == 5:
        broken.symmetric_difference_update("a")
    elif choice == 6:
        run.retry()
    elif choice == 7:
        d.delete_runs(run.id)
    elif choice == 8:
        d.system.durable.crash()


@pytest.mark.parametrize("seed", [1, 2])
def test_packing_changes_no_answer_about_workflows(seed, monkeypatch, tmp_path):
    if seed % 2:
        monkeypatch.setattr(packs, "_hash", lambda name: bytes([0, 0, 0, sum(name.encode()) % 5]))
    seen = []
    for loose in (1000, 2):
        broken.clear()
        rng, runs, answers = Random(seed), [], []
        with small_packs(local_client(str(tmp_path)), loose) as d:
            for _ in range(40):
                try:
                    _act(d, rng, runs)
                    answers += everything(d, rng.choice(runs).id)
                except DidaError as problem:
                    answers.append(problem.words)
            answers.append(d.runs(operator="step", limit=500).runs)
            assert bool(d.system.durable.ledger.jobs.packed.calls) == (loose == 2)
        seen.append(answers)
    assert seen[0] == seen[1]
