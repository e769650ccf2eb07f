"""The same calls get the same answers from real nodes and from `dida_client`, so a user's test predicts production."""

import pytest

import dida
from dida.errors import BadRequest, IdInUse, NoSuchOperator, NoSuchRun
from dida.testing import local_client
from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.essential

OPERATORS = """
import dida

@dida.operator
def double(number: int) -> int:
    return 2 * number

@dida.operator
def note(ctx, key: str, item: int) -> list[int]:
    return ctx.state.update(key, list[int], lambda items: [*items, item], default=[])

@dida.operator
def take_back(ctx, key: str, item: int) -> None:
    ctx.state.update(key, list[int], lambda items: [*items, -item])

@dida.operator(retries=1, backoff=0.01)
def fail(number: int) -> int:
    raise ValueError(f"not {number}")

@dida.operator
def count_then_check(ctx, key: str) -> int:
    count = ctx.state.update(key, int, lambda n: n + 1, default=0)
    if not ctx.state.get(f"{key}/ready", bool, default=False):
        raise RuntimeError("not ready")
    return count

@dida.flow
async def add_signal(flow, number: int) -> int:
    return await flow.call(double, number) + await flow.signal("go", int)

@dida.flow
async def saga(flow, key: str) -> None:
    for item in (1, 2):
        await flow.options(undo=take_back).call(note, key, item)
    await flow.call(fail, 3)
"""


@pytest.fixture(scope="module", params=["dida_client", pytest.param("nodes", marks=pytest.mark.system)])
def d(request, tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("conformance"), {"operators/conforming.py": OPERATORS})
    if request.param == "dida_client":
        with local_client(str(folder / "operators")) as client:
            yield client
    else:
        with DurableSystem(folder, "s1 w1 sc1") as system, system.connect() as client:
            until("the worker has registered", client.workers)
            yield client


@pytest.fixture(params=[False, True], ids=["plain", "durable"])
def either(request, d):
    return d.options(durable=request.param)


@pytest.fixture
def key(request):
    return request.node.name.replace("[", "-").rstrip("]")


def waiting(run):
    until("it waits for its signal", lambda: run.status().get("signals"))
    return run


def test_a_chain_passes_its_output_on(either):
    outcome = either.run("3", ["double", "double"]).outcome()
    assert (outcome.state, outcome.output, [step["output"] for step in outcome.steps]) == ("done", "12", ["6", "12"])


def test_a_failure_names_its_step_and_its_attempts(either):
    run = either.run("3", ["double", "fail", "double"])
    assert run.outcome().reason == "fail at position 1 on w1 raised ValueError: not 6 (tried 2 times)"
    status = run.status()
    assert (status["phase"], status["position"], status["attempt"]) == ("failed", 1, 2)
    assert (status["remaining"], len(status["steps"])) == (["fail", "double"], 1)
    assert "ValueError: not 6" in status["traceback"]
    assert run.cancel() is False


def test_a_key_starts_one_run(either, key):
    keyed = either.options(key=key)
    first, again = keyed.submit("note", key, 1), keyed.submit("note", key, 1)
    assert (first.value(), again.value(), again.id, either.find(key=key).id) == ([1], [1], first.id, first.id)
    with pytest.raises(IdInUse):
        keyed.submit("note", key, 2).value()


def test_unknown_names_are_refused(d):
    with pytest.raises(NoSuchOperator):
        d.call("duoble", 1)
    with pytest.raises(NoSuchRun):
        d.find("r999-unknown").status()
    with pytest.raises(BadRequest, match="there is no queue nowhere"):
        d.options(queue="nowhere").call("double", 1)


def test_a_retry_of_a_durable_run_repeats_no_update(d, key):
    run = d.options(durable=True).submit("count_then_check", key)
    assert run.outcome().state == "failed"
    d.state.set(f"{key}/ready", True)
    assert run.retry().value() == 1
    with pytest.raises(BadRequest, match="only a failed or cancelled run"):
        run.retry()


def test_a_plain_run_that_has_written_is_only_retried_afresh(d, key):
    run = d.submit("count_then_check", key)
    assert run.outcome().state == "failed"
    d.state.set(f"{key}/ready", True)
    with pytest.raises(BadRequest, match="retry with --fresh"):
        run.retry()
    assert (run.retry(fresh=True).value(), run.status()["durable"]) == (2, True)


def test_a_paused_queue_holds_runs_and_then_follows_their_priorities(d, key):
    d.set_queue("held", concurrency=1)
    d.pause_queue("held")
    runs = [d.options(queue="held", priority=priority).submit("note", key, priority) for priority in (0, 5, 2, 9)]
    assert {run.status()["phase"] for run in runs} == {"queued"}
    assert runs[3].cancel() is True
    d.resume_queue("held")
    assert (runs[0].value(), runs[3].status()["phase"]) == ([5, 2, 0], "cancelled")
    assert [each.run for each in d.runs(queue="held", phase="cancelled").runs] == [runs[3].id]


def test_only_an_empty_queue_is_deleted(d, key):
    d.set_queue("doomed")
    d.pause_queue("doomed")
    run = d.options(queue="doomed").submit("note", key, 1)
    with pytest.raises(BadRequest, match="doomed"):
        d.delete_queue("doomed")
    run.cancel()
    d.delete_queue("doomed")
    assert "doomed" not in [queue.name for queue in d.queues()]


def test_a_paused_schedule_is_resumed(d):
    d.set_schedule("resumed", "", ["note"], every="1d")

    def is_paused():
        (schedule,) = [each for each in d.schedules() if each.name == "resumed"]
        return schedule.paused

    d.pause_schedule("resumed")
    assert is_paused()
    d.resume_schedule("resumed")
    assert not is_paused()
    d.delete_schedule("resumed")


def test_a_flow_takes_only_a_signal_of_its_type(d):
    run = waiting(d.submit("add_signal", 2))
    with pytest.raises(BadRequest, match="the flow is still waiting"):
        run.signal("go", "x")
    run.signal("go", 1)
    assert (run.value(), run.children().total) == (5, 2)
    with pytest.raises(BadRequest, match="has already ended"):
        run.signal("go", 1)


def test_only_flows_have_signals_and_children(either):
    run = either.submit("double", 1)
    assert (run.value(), run.children().total) == (2, 0)
    with pytest.raises(BadRequest, match="takes no signals"):
        run.signal("go", 1)


def test_a_cancelled_flow_can_be_retried(d):
    run = waiting(d.submit("add_signal", 2))
    assert (run.cancel(), run.outcome().state, run.status()["phase"]) == (True, "failed", "cancelled")
    waiting(run.retry()).signal("go", 3)
    assert run.value() == 7


def test_a_failed_flow_is_compensated_in_reverse(d, key):
    with pytest.raises(dida.RunFailed, match="not 3"):
        d.call("saga", key)
    assert d.state.get(key, list[int]) == [1, 2, -2, -1]
