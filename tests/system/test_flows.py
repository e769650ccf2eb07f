"""Flows on real processes. `make chaos SCENARIO=flows` runs the large sizes."""

import random
import runpy
import shutil
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import dida
from dida.errors import BadRequest
from tests.system import flow_operators as f
from tools.harness.nodes import ROOT, until
from tools.harness.systems import DurableSystem, despite_outages

LARGE = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("flows")
    (folder / "operators").mkdir()
    shutil.copy(f.__file__, folder / "operators")
    with DurableSystem(folder, "s1 w1 sc1", worker="--threads=2") as made:
        yield made


@pytest.fixture
def d(system):
    """A client. A bystander waits throughout each test, and must come to no harm."""
    with system.connect() as client:
        until("the worker has registered", client.workers)
        bystander = reach(client.submit(f.gate), "waiting")
        yield client
        assert opened(bystander) == 1


def reach(run, phase):
    until(f"the run is {phase}", lambda: run.status().phase == phase)
    return run


def opened(run):
    run.signal("open", 1)
    return run.value(20)


@pytest.mark.parametrize("count", [20, pytest.param(1000, marks=LARGE)])
def test_parents_do_not_starve_their_children(d, count):
    runs = [d.submit(f.parent, n) for n in range(count)]
    assert [run.value(500) for run in runs] == [20 * n + 90 for n in range(count)]


def test_a_waiting_flow_frees_its_slot_and_keeps_its_key(d):
    d.set_queue("one", concurrency=1, per_key=1)
    first, second, other = (d.options(queue="one", queue_key=key).submit(f.gate) for key in "aab")
    reach(other, "waiting")
    second.signal("open", 2)
    assert second.status().waiting_for == "key a in queue one"
    assert (opened(other), opened(first), second.value(20)) == (1, 1, 2)


def test_an_idempotency_key_starts_one_flow(d):
    once = d.options(key="once")
    run = reach(once.submit(f.gate), "waiting")
    assert once.submit(f.gate).id == run.id
    assert opened(run) == once.submit(f.gate).value(20) == 1


def test_a_schedule_skips_while_its_flow_waits(d):
    d.set_schedule("often", "", f.gate, every=1)
    first = until("it fires", lambda: d.schedules()[0].last_run)
    until("it skips", lambda: d.schedules()[0].skipped)
    assert d.schedules()[0].last_run == first
    d.delete_schedule("often")
    assert opened(d.find(first)) == 1


def test_cancellation_waits_for_a_running_step(d, tmp_path):
    run = d.submit(f.trip, key := str(tmp_path / "go"))
    until("the step runs", lambda: d.state.get(key, object, default=None))
    assert run.cancel()
    assert reach(run, "compensating").status().waiting_for == "book to end"
    (tmp_path / "go").touch()
    reach(run, "cancelled")
    assert d.state.get(key, object) == ["begun", "booked", "unbooked", "apologised"]


@pytest.mark.parametrize("seconds", [0, 1])
def test_a_foreign_awaitable(d, seconds):
    with pytest.raises(dida.RunFailed, match=r"cannot be replayed at flow_operators.py line \d+: use flow.sleep"):
        d.call(f.foreign, seconds)


def test_an_endless_loop(d):
    run = d.submit(f.endless)
    assert d.call(f.parent, 0) == 90
    with pytest.raises(dida.RunFailed, match=r"ran for 5 s without waiting at flow_operators.py line \d+"):
        run.value(40)


def test_bad_signals(d):
    run = reach(d.submit(f.gate), "waiting")
    with pytest.raises(BadRequest, match=r"signal open.*int"):
        run.signal("open", [])
    assert opened(run) == 1
    with pytest.raises(BadRequest, match="has already ended"):
        opened(run)


def test_a_diverging_replay(system, d, tmp_path):
    (file := tmp_path / "number").write_text("1")
    repaired, restarted = (reach(d.submit(f.impure, str(file)), "waiting") for _ in range(2))
    file.write_text("2")
    system.crash("w1")
    for run in (repaired, restarted):
        run.signal("open", 100)
        assert "double(1), but the code now has a call of double(2)" in reach(run, "parked").status().waiting_for
    assert restarted.retry(fresh=True).value(20) == 104
    file.write_text("1")
    assert repaired.retry().value(20) == 102


@pytest.mark.long
def test_an_oversized_history(d):
    with pytest.raises(dida.RunFailed, match=r"limit of its history \(64 MiB\): use flow.restart"):
        d.call(f.hoard)
    assert d.state.get("hoard", object) == ["compensated"]


FATES = ("slow", "declined", "approved", "cancelled", "expired", "rejected", "approved", "raced")


def shop(d, number):
    """Place an order, and treat it as its name says."""
    fate, chance = FATES[number % len(FATES)], random.Random(number)
    order = {"id": f"{fate}-{number}", "items": dict.fromkeys(chance.sample("abcd", chance.randint(1, 2)), 1)}
    keyed = d.options(key=order["id"], deadline=3 if fate == "expired" else None)
    run = despite_outages(lambda: keyed.submit("checkout", order))
    time.sleep(chance.uniform(0, 0.5))
    if fate in ("approved", "rejected", "raced"):
        with suppress(BadRequest):  # sold out
            despite_outages(lambda: run.signal("approved", fate != "rejected"))
    if fate in ("cancelled", "raced"):
        despite_outages(run.cancel)
    run.outcome(120)
    return order, run.status()


@pytest.mark.parametrize(
    ("orders", "items", "nodes", "victims"),
    [
        (16, 32, "s1 w1 sc1", "w1"),
        pytest.param(500, 200, "s1 s2 s3 w1 w2 sc1 sc2", "w1 leader s1 w2 s2 leader s3", marks=LARGE),
    ],
)
@pytest.mark.essential
def test_the_checkout_keeps_stock_and_money_exact(tmp_path, orders, items, nodes, victims):
    shutil.copytree(ROOT / "examples/checkout", tmp_path, dirs_exist_ok=True)
    with (
        runpy.run_path(tmp_path / "payment_server.py")["PaymentServer"]() as bank,
        DurableSystem(tmp_path, nodes, {"PAYMENTS_URL": bank.url, "PAYMENTS_TIMEOUT": "0.2"}) as system,
        system.connect() as d,
        ThreadPoolExecutor(30) as customers,
    ):
        until("a worker has registered", d.workers)
        d.storage.commit({}, {f"stock/{item}": str(items // 4) for item in "abcd"})
        placed = [customers.submit(shop, d, number) for number in range(orders)]
        for number, victim in enumerate(victims.split(), 1):
            until("orders end", lambda n=number: sum(each.done() for each in placed) >= n * orders // 12, 100)
            assert not all(each.done() for each in placed)
            system.crash(victim)
        ends = [each.result() for each in placed]
        stock = Counter({item: d.state.get(f"stock/{item}", int) for item in "abcd"})
    sold = [order for order, status in ends if status.phase == "done"]
    reasons = Counter((order["id"].partition("-")[0], status.reason) for order, status in ends)
    sys.stdout.writelines(f"{count} {fate}: {reason or 'done'}\n" for (fate, reason), count in reasons.items())
    assert sold and all(order["id"].startswith(("approved", "raced")) for order in sold)
    assert all(not reason or "sold out" in reason for fate, reason in reasons if fate == "approved")
    assert min(stock.values()) >= 0
    assert stock + Counter(item for order in sold for item in order["items"]) == dict.fromkeys("abcd", items // 4)
    assert bank.paid() == sorted(order["id"] for order in sold)
    assert set(Counter(bank.charges.values()).values()) == set(Counter(bank.voids.values()).values()) == {1}
    assert any(order.startswith("slow") for order in bank.charges.values())
