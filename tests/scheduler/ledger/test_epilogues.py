"""`on_failure`, and the retry of a run that waits for its next attempt."""

import pytest

import dida
from dida.errors import BadRequest
from dida.testing import local_client
from dida.worker.runner.code.loading import NoOperator, OperatorFolder
from tools.harness.specs import specs_in


@pytest.fixture
def d():
    with local_client() as client:
        yield client


def failing(**options):
    @dida.operator(**options)
    def charge(order: str) -> None:
        raise ConnectionError("bank down")

    return charge


@pytest.fixture
def failures():
    return []


@pytest.fixture
def charge(failures):
    def alert(failure):
        failures.append(failure)

    return failing(on_failure=alert, retries=2, backoff=30)


def test_the_hook_runs_once_for_each_final_failure(d, charge, failures):
    run = d.submit(charge, "o1")
    assert failures == []
    d.system.durable.crash()
    d.advance(600)
    (failure,) = failures
    assert (failure.run, failure.operator, failure.input) == (run.id, "charge", "o1")
    assert (failure.type_name, failure.message) == ("ConnectionError", "bank down")
    assert "in charge" in failure.traceback
    run.retry()
    d.advance(600)
    assert len(failures) == 2


def test_a_cancellation_is_not_a_failure(d, charge, failures):
    d.submit(charge, "o1").cancel()
    d.advance(600)
    assert failures == []


def test_a_large_input_is_left_out(d, charge, failures):
    d.submit(charge, "x" * 200_000)
    d.advance(600)
    assert [each.input for each in failures] == [None]


def test_a_hook_that_calls_the_failing_operator_does_not_loop(d):
    @dida.flow
    async def try_again(flow: dida.Flow, failure: dida.Failure) -> None:
        await flow.call("charge", failure.input)

    d.submit(failing(on_failure=try_again), "o1")
    jobs = d.system.durable.ledger.jobs.all.values()
    assert [job.operator for job in jobs] == ["charge", "try_again", "charge"]


def test_a_hook_that_cannot_take_a_failure_is_refused(d):
    def alert(error, task): ...

    with pytest.raises(TypeError, match="on_failure of charge must be"):
        failing(on_failure="alert")
    with pytest.raises(dida.Error, match=r"must take one dida\.Failure"):
        d.submit(failing(on_failure=alert), "o1")


def test_a_folder_lists_its_hooks_before_any_run(tmp_path):
    user = "import dida\n{}\n@dida.operator(on_failure={})\ndef {}(): ...\n"
    (tmp_path / "shared.py").write_text("import dida\n@dida.operator(name='page')\ndef call(f): ...\ndef plain(f): ...")
    (tmp_path / "a.py").write_text(user.format("def alert(failure): ...", "alert", "first"))
    (tmp_path / "b.py").write_text(user.format("from shared import call", "call", "second"))
    (tmp_path / "c.py").write_text(user.format("from shared import plain", "plain", "third"))
    hooks = {name: spec.on_failure for name, spec in specs_in(tmp_path).items() if spec.on_failure}
    assert hooks == {"first": "alert", "second": "page"}
    folder = OperatorFolder(str(tmp_path))
    assert folder.find("alert").name == "alert"
    with pytest.raises(NoOperator, match=r"add @dida\.operator"):
        folder.find("third")


def test_a_retry_ends_the_backoff_and_uses_up_an_attempt(d):
    run = d.options(durable=True).submit(failing(retries=2, backoff=30), "o1")
    with pytest.raises(BadRequest, match="without --fresh"):
        run.retry(fresh=True)
    run.retry()
    assert run.status()["phase"] == "waiting"
    run.retry()
    assert "tried 3 times" in run.status()["reason"]
    assert not d.system.durable.ledger.jobs.timers


def test_a_new_leader_knows_that_the_backoff_has_ended(d):
    run = d.options(durable=True).submit(failing(retries=1, backoff=30), "o1")
    d.pause_queue("default")
    run.retry()
    d.system.durable.crash()
    assert run.status()["phase"] == "queued"
    d.resume_queue("default")
    assert run.status()["phase"] == "failed"
