"""Short steps on real processes, while workers and leaders die. `make chaos SCENARIO=flows` runs the large size."""

import random
import re
from itertools import groupby

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.scheduler.ledger.leading.step_executions import WITH_ITS_FLOW
from dida.scheduler.ledger.replay.atomic import RAN_AHEAD
from tests.support.apps import write
from tools.harness.netcat import ask, object_of
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem, despite_outages

pytestmark = pytest.mark.system
TASKS = """
import enum, os, time
import dida

def note(file, text):
    with open(file, "a") as log:
        log.write(text + "\\n")

@dida.operator
def step(file: str, number: int) -> int:
    note(file, str(number))
    time.sleep(0.01)
    return os.getpid()

@dida.operator(atomic=True)
def count(ctx) -> None:
    ctx.state.update("count", int, lambda n: n + 1, default=0)

@dida.flow
async def steps(flow, file: str, size: int) -> bool:
    for number in range(size):
        await flow.call(step, file, number)
        await flow.call(count)
    return True

class Keys(enum.StrEnum):
    TOTAL = "total"

@dida.operator(atomic=True)
def add(ctx, key: str, how: str = "") -> tuple[int, str]:
    total = ctx.state.update(Keys.TOTAL if key == "total" else key, int, lambda n: n + 1, default=0)
    if how == "fail":
        raise ValueError(total)
    time.sleep(0.6 * (how == "slow"))
    return total, ctx.run

@dida.operator(atomic=True)
async def clear(ctx, key: str) -> bool:
    return await ctx.state.delete(key)

@dida.flow
async def adds(flow, key: str, hows: list[str]) -> list[int]:
    seen = []
    for how in hows:
        try:
            seen.append(int(await flow.call(clear, key)) if how == "clear" else (await flow.call(add, key, how))[0])
        except dida.StepFailed as failure:
            seen.append(-int(failure.message))
    return seen

@dida.operator(timeout=120)
def charge(ctx, file: str) -> None:
    note(file, f"began {ctx.idempotency_key}")
    while not os.path.exists(file + ".go"):
        time.sleep(0.01)
    note(file, "charged")

@dida.operator
def refund(file: str) -> None:
    note(file, "refunded")

@dida.flow
async def pay(flow, file: str) -> None:
    flow.on_failure(refund, file)
    await flow.call(charge, file)

@dida.operator
def quick() -> None:
    pass

@dida.flow
async def ponders(flow, file: str) -> None:
    await flow.call(quick)
    while not os.path.exists(file):
        time.sleep(0.01)
    print("pondered")

@dida.operator(atomic=True)
def speak(ctx) -> None:
    ctx.state.set(ctx.run, 1)
    print("spoken")

@dida.flow
async def speaks(flow) -> None:
    await flow.options(tags={"kind": "speech"}).call("speak")

@dida.operator
def say(number: int) -> None:
    print("step", number)

@dida.flow
async def dialogue(flow) -> None:
    for number in range(30):
        await flow.call(say, number)
        print("flow", number)

@dida.operator(atomic=True)
def require(file: str) -> None:
    os.stat(file)
    print("found")

@dida.flow
async def requires(flow, file: str) -> None:
    await flow.call(require, file)

@dida.operator(atomic=True)
def tick(ctx) -> None:
    ctx.state.update("ticks", int, lambda n: n + 1, default=0)

@dida.flow
async def endless(flow) -> None:
    while True:
        await flow.call(tick)

@dida.operator(retries=1, backoff=0.8)
def hiccup(ctx, fails: bool) -> None:
    assert not fails or ctx.attempt > 1

@dida.flow
async def timed(flow) -> float:
    for _ in range(20):
        await flow.call(hiccup, False)
    began = flow.now()
    await flow.call(hiccup, True)
    return (flow.now() - began).total_seconds()
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("short"), {"tasks.py": TASKS})
    with DurableSystem(folder, "s1 w1 w2 sc1 sc2", worker="--modules tasks") as made:
        yield made


@pytest.fixture
def d(system):
    def is_fast():
        run = client.submit("steps", str(system.folder / "probe"), 1)
        return run.value(60) and reasons(client, run)[-1] == RAN_AHEAD

    with system.connect() as client:
        until("the leader has asked its standby", is_fast, 60)
        yield client


def reasons(d, run):
    """Return why each call of a flow has got its worker."""
    return [d.find(each["run"]).status()["steps"][0]["why"] for each in run.children().children]


def lines(file):
    return file.read_text().splitlines() if file.exists() else []


def test_every_call_is_a_run(system, d, tmp_path):
    run = d.submit("steps", str(tmp_path / "log"), 3)
    run.value()
    for name in ("step", "count"):
        assert sum(each.get("parent") == run.id for each in d.runs(operator=name).runs) == 3
    shown = CliRunner().invoke(main, ["show", run.id, "--url", system.urls("scheduler")["sc1"]]).stdout
    assert [len(re.findall(f"─ {name}  done", shown)) for name in ("step", "count")] == [3, 3], shown


def test_a_slow_turn_does_not_hold_back_the_outcome_of_its_step(d, tmp_path):
    def reason_for_a_step_before_a_slow_turn():
        (file := tmp_path / "go").unlink(missing_ok=True)
        run = d.submit("ponders", str(file))
        until("the step is done", lambda: [each["phase"] for each in run.children().children] == ["done"])
        file.touch()
        run.value()
        assert [line.text for line in run.logs()] == ["pondered"]
        return reasons(d, run)

    until("the turn has travelled", lambda: reason_for_a_step_before_a_slow_turn() == [WITH_ITS_FLOW], 60)


def test_a_step_that_has_run_ahead_keeps_its_tags_output_and_records(d):
    def call_that_ran_ahead():
        (run := d.submit("speaks")).value()
        return reasons(d, run) == [RAN_AHEAD] and d.find(run.children().children[0]["run"])

    call = until("a call by name runs ahead", call_that_ran_ahead, 60)
    assert [line.text for line in call.logs()] == ["spoken"]
    assert call.id in [each["run"] for each in d.runs(tags={"kind": "speech"}).runs]
    assert [each["run"] for each in d.runs(record=call.id, operator="speak").runs] == [call.id]


def test_a_flows_lines_follow_those_of_its_step(d):
    (run := d.submit("dialogue")).value()
    assert [line.text for line in run.logs()] == [f"{who} {number}" for number in range(30) for who in ("step", "flow")]


def test_a_retried_call_does_not_also_run_ahead(d, tmp_path):
    run = d.submit("requires", str(file := tmp_path / "file"))
    assert run.outcome().state == "failed"
    file.touch()
    run.retry()
    run.value()
    assert [line.text for line in run.logs()] == ["found"]


@pytest.mark.release
def test_a_flow_that_never_waits_can_be_upgraded(d):
    run = d.submit("endless")
    until("it has a long history", lambda: d.state.get("ticks", int, default=0) > 1500, 60)
    (result,) = d.upgrade(run.id)
    run.cancel()
    assert result.upgraded, result.reason
    until("it is cancelled", lambda: run.status().phase == "cancelled")


def test_the_flows_time_includes_the_pause_before_a_retry(d):
    assert d.call("timed") > 0.5


def test_consecutive_atomic_steps_share_a_commit_and_keep_their_versions(system, d):
    def commits():
        port = int(system.urls("storage")["s1"].rpartition(":")[2])
        return sum(count for stream, count in object_of(ask(port, "read total"))["after"].items() if "!" in stream)

    assert d.call("adds", "total", [""] * 3) == [1, 2, 3]
    assert [value for _, value in d.storage.versions("total")] == ["3", "2", "1"]
    until("steps run ahead", lambda: -commits() + (d.call("adds", "total", [""] * 12) and commits()) < 8)


@pytest.mark.parametrize(
    ("hows", "seen"),
    [(["", "fail", ""], [1, -2, 2]), (["", "slow", ""], [1, 2, 3]), (["", "clear", "clear", ""], [1, 1, 0, 1])],
)
def test_an_atomic_step_counts_once_however_it_runs(d, hows, seen):
    assert d.call("adds", key := "-".join(hows), hows) == seen
    assert d.state.get(key, int) == seen[-1]


def test_flows_that_contend_for_a_key_lose_no_update(d):
    runs = [d.submit("adds", "hot", [""] * 4) for _ in range(30)]
    assert sorted(total for run in runs for total in run.value(60)) == list(range(1, 121))


def test_a_refund_waits_for_a_charge_that_an_earlier_leader_began(system, d, tmp_path):
    run = d.submit("pay", str(file := tmp_path / "log"))
    until("the charge has begun", lambda: lines(file))
    d.call("steps", str(tmp_path / "other"), 2)  # it holds up no other flow
    system.crash("leader")
    assert despite_outages(run.cancel)
    until("it waits for the charge", lambda: despite_outages(run.status).phase == "compensating")
    file.with_suffix(".go").touch()
    run.outcome()
    assert [line.split()[0] for line in lines(file)] == ["began", "charged", "refunded"]


def test_a_step_keeps_its_key_when_its_worker_dies(system, d, tmp_path):
    run = d.submit("pay", str(file := tmp_path / "log"))
    until("the charge has begun", lambda: lines(file))
    system.crash(d.find(run.children().children[0]["run"]).status()["current"]["worker"])
    until("it has begun again", lambda: len(lines(file)) == 2, 60)
    file.with_suffix(".go").touch()
    run.value()
    assert lines(file) == [lines(file)[0]] * 2 + ["charged"]


@pytest.mark.parametrize(
    ("flows", "victims"),
    [(8, "w1"), pytest.param(60, "w1 leader w2 s1 leader w1", marks=[pytest.mark.long, pytest.mark.timeout(600)])],
)
def test_no_recorded_step_runs_again(system, d, tmp_path, flows, victims):
    before, size = d.state.get("count", int), 20 * len(victims.split())
    runs = [d.submit("steps", str(tmp_path / str(number)), size) for number in range(flows)]
    for at, victim in enumerate(victims.split()):
        file = tmp_path / str(random.Random(at).randrange(flows))
        until("the flows have gone on", lambda file=file, at=at: len(lines(file)) > 5 + 15 * at, 120)
        system.crash(victim)
    for number, run in enumerate(runs):
        despite_outages(lambda run=run: run.value(300))
        assert [int(line) for line, _ in groupby(lines(tmp_path / str(number)))] == list(range(size))
    assert d.state.get("count", int) == before + flows * size
