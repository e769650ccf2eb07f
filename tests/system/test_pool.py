"""Pools of processes, and the limits at which a runner is replaced."""

import pytest

import dida
from tests.support.apps import System, is_alive, runners, write
from tools.harness.nodes import until

TASKS = """
import asyncio, itertools, os, signal, time
from pathlib import Path
import dida

SET_UP_IN, BALLAST = [], []

def setup():
    assert not os.path.exists("no-more-connections")
    SET_UP_IN.append(os.getpid())

@dida.resource
def counter():
    yield itertools.count()
    Path(f"closed-{os.getpid()}").touch()

@dida.operator(isolation="pool")
def pooled(megabytes: int = 0) -> list:
    assert SET_UP_IN == [os.getpid()] and os.environ["API_SECRET"] == "x"
    BALLAST.append(b"x" * (megabytes << 20))
    return [os.getpid(), next(counter())]

@dida.operator
def shared(megabytes: int = 0) -> list:
    return pooled(megabytes)

@dida.operator(isolation="pool")
def alarm() -> None:
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
    signal.setitimer(signal.ITIMER_REAL, 0.01)
    time.sleep(100)

@dida.operator(isolation="pool", timeout=100)
def blocks(ctx, file: str) -> int:
    ctx.emit(os.getpid())
    while not os.path.exists(file):
        time.sleep(0.01)
    return os.getpid()

@dida.operator(timeout=100)
def blocks_a_thread(ctx, file: str) -> int:
    return blocks(ctx, file)

@dida.operator(isolation="pool", timeout=0.3)
def spins() -> None:
    sum(itertools.count())

@dida.operator(isolation="pool")
def sets_alarm() -> int:
    return signal.alarm(100)

@dida.operator(isolation="pool", retries=1, backoff=100)
def backs_off() -> None:
    raise OSError

@dida.operator(isolation="pool")
def crashes() -> None:
    os._exit(9)
"""
FILES = {"tasks.py": TASKS, "dida.toml": '[app]\nmodules = ["tasks"]\nsetup = "tasks:setup"\n'}
SECRET = {"API_SECRET": "x"}


@pytest.fixture(scope="module")
def two_workers(tmp_path_factory):
    with System(write(tmp_path_factory.mktemp("pool"), FILES)) as system:
        for _ in range(2):
            system.worker("--processes", 1, more=SECRET)
        with system.connect() as client:
            yield client


@pytest.fixture(scope="module")
def limited(tmp_path_factory):
    with System(write(tmp_path_factory.mktemp("limited"), FILES)) as system:
        system.worker("--processes", 2, "--max-steps-per-runner", 3, "--max-runner-memory", "150M", more=SECRET)
        with system.connect() as client:
            yield system, client


def start_blocking(client, file, name="blocks"):
    run = client.options(durable=True).submit(name, str(file))
    return run, next(run.stream(timeout=60)).value


@pytest.mark.essential
@pytest.mark.parametrize("durable", [False, True])
def test_no_step_waits_behind_a_long_one_while_another_worker_is_idle(two_workers, tmp_path, durable):
    """The quick steps all reuse the other process, with its resource."""
    long, busy = start_blocking(two_workers, tmp_path / "go")
    runs = [two_workers.options(durable=durable).submit("pooled") for _ in range(20)]
    pids, counts = zip(*(run.value(30) for run in runs), strict=True)
    (tmp_path / "go").touch()
    assert len(set(pids) - {busy}) == 1
    assert list(counts) == list(range(counts[0], counts[0] + 20))
    assert long.value(30) == busy


def test_a_signal_interrupts_the_step(two_workers):
    with pytest.raises(dida.RunFailed, match="ZeroDivisionError"):
        two_workers.call("alarm")


@pytest.mark.parametrize(("name", "reason"), [("spins", "did not return within"), ("crashes", "exit status 9")])
def test_a_timeout_or_a_crash_costs_only_that_process(limited, tmp_path, name, reason):
    _, client = limited
    neighbour, pid = start_blocking(client, tmp_path / "go")
    with pytest.raises(dida.RunFailed, match=reason):
        client.call(name)
    assert client.call("pooled")[1] == 0
    (tmp_path / "go").touch()
    assert neighbour.value(30) == pid


@pytest.mark.release
@pytest.mark.parametrize("name", ["pooled", "shared"])
def test_a_runner_is_replaced_at_its_limits(limited, name):
    system, client = limited
    counts = [client.call(name)[1] for _ in range(7)]
    assert max(counts) == 2
    large = {client.call(name, 150)[0] for _ in range(3)}
    assert len(large) == 3
    until("they have ended", lambda: large.isdisjoint(runners(system.workers[0])))
    assert all((system.folder / f"closed-{pid}").exists() for pid in large)


def test_a_runner_that_is_used_up_finishes_its_steps(limited, tmp_path):
    _, client = limited
    run, pid = start_blocking(client, tmp_path / "go", "blocks_a_thread")
    assert [client.call("shared")[0] for _ in range(3)][-1] != pid
    (tmp_path / "go").touch()
    assert run.value(30) == pid
    until("it has ended", lambda: not is_alive(pid))


def test_an_alarm_does_not_outlive_its_step(two_workers):
    assert {two_workers.call("sets_alarm") for _ in range(3)} == {0}


def test_a_step_holds_no_process_during_its_backoff(two_workers):
    waiting = [two_workers.submit("backs_off") for _ in range(2)]
    assert two_workers.submit("pooled").value(30)
    for run in waiting:
        run.cancel()


def test_a_process_that_cannot_start_fails_no_step_while_another_works(tmp_path):
    with System(write(tmp_path, FILES)) as system:
        worker = system.worker("--processes", 2, more=SECRET)
        with system.connect() as client:
            _, pid = start_blocking(client, tmp_path / "go")
            (tmp_path / "no-more-connections").touch()
            run = client.submit("pooled")
            until("the import has failed", lambda: "cannot be imported" in worker.output)
            (tmp_path / "go").touch()
            assert run.value(30)[0] == pid
