"""What `dida down --wait` waits for, and whom it refuses."""

import pytest

import dida
from dida.cli import down
from dida.cli.down import _is_busy, _report
from dida.client.results import RunInfo
from dida.errors import Forbidden
from dida.scheduler.executions import endings, placement
from dida.testing import local_client


def test_a_running_run_is_seen_behind_any_number_of_newer_ones():
    with local_client() as d:
        executions = d.system.durable.executions
        executions.max_looked = 2
        running = placement.start_run(executions, "", ["Slow"], {}, {"w1": ("h", 1)}, 0.0)
        for _ in range(5):
            run = placement.start_run(executions, "", ["Fast"], {}, {"w1": ("h", 1)}, 0.0)
            endings.on_ended(executions, run.id, run.chain, {}, 0.0)
        assert _is_busy(d)
        endings.on_ended(executions, running.id, running.chain, {}, 0.0)
        assert not _is_busy(d)


@dida.operator(retries=1, backoff=20)
def flaky(ctx: dida.Context) -> None:
    if ctx.attempt == 1:
        raise ConnectionError


@dida.flow
async def calls_flaky(flow: dida.Flow) -> None:
    await flow.call(flaky)


@pytest.mark.parametrize("operator", [flaky, calls_flaky])
def test_a_run_in_its_backoff_is_waited_for(dida_client, operator):
    dida_client.options(durable=True).submit(operator)
    assert _is_busy(dida_client)
    dida_client.advance(60)
    assert not _is_busy(dida_client)


def test_a_run_that_has_put_itself_off_is_named_instead(dida_client, capsys):
    @dida.operator
    def throttled() -> None:
        raise dida.Retry(after="1h")

    dida_client.options(durable=True).submit(throttled)
    assert not _is_busy(dida_client)
    _report(dida_client.runs().runs, memory_only=False, has_waited=True)
    text = capsys.readouterr().out
    assert "throttled  waiting for attempt 2" in text
    assert "dida.Retry" in text
    assert "--wait" not in text


def test_runs_that_only_wait_are_not_said_to_be_interrupted(dida_client, capsys):
    @dida.flow
    async def patient(flow: dida.Flow) -> None:
        await flow.signal("go")

    dida_client.submit(patient)
    dida_client.options(delay="1h").submit(flaky)
    _report(dida_client.runs().runs, memory_only=False)
    assert capsys.readouterr().out.startswith("leaving 2 runs waiting, which will resume at the next dida up:")


def test_a_compensating_workflow_is_not_said_to_be_interrupted(capsys):
    _report([RunInfo(run="r1", operators=[], phase="compensating")], memory_only=False)
    assert capsys.readouterr().out.startswith("leaving 1 run waiting")


@pytest.mark.parametrize("other", ["queued", "waiting", "parked"])
def test_a_running_run_among_others_is_said_to_be_interrupted(other, capsys):
    _report([RunInfo(run=phase, operators=[], phase=phase) for phase in (other, "running")], memory_only=False)
    first = capsys.readouterr().out.splitlines()[0]
    assert first.startswith("interrupting")
    assert "--wait" in first


def test_another_account_is_refused_before_any_run_is_awaited_or_reported(monkeypatch):
    def kill(pid, number):
        raise PermissionError

    monkeypatch.setattr("os.kill", kill)
    monkeypatch.setattr(down, "running_pid", lambda folder: 4242)
    monkeypatch.setattr(down, "read_state", lambda folder: pytest.fail("the stop has begun"))
    with pytest.raises(Forbidden, match="as that account or as root"):
        down.down.main(["--wait"], standalone_mode=False)
