"""What steps share in a runner, and what an application hears of the attempts that end badly."""

import pytest

import dida
from tests.support.apps import System, write
from tools.harness.nodes import until

TASKS = """
import asyncio, atexit, contextlib, ctypes, io, multiprocessing, os, time
from pathlib import Path
import dida

SHARED = {}

def note(ctx, text):
    with open(ctx.run, "a") as file:
        print(text, file=file)

def wait_for(file):
    while not os.path.exists(file):
        time.sleep(0.01)

@dida.middleware
def listen(ctx):
    try:
        yield
    except BaseException as error:
        note(ctx, f"middleware {type(error).__name__}")
        raise
    note(ctx, "middleware")

@dida.on_abort
def aborted(ctx, error):
    note(ctx, f"abort {type(error).__name__}")

@dida.operator(timeout=0.5)
def late(ctx) -> None:
    while not ctx.cancelled:
        time.sleep(0.01)

@dida.operator(timeout=0.5)
async def late_async() -> None:
    await asyncio.sleep(100)

@dida.operator(timeout=0.5)
def hangs() -> None:
    time.sleep(100)

@dida.operator(timeout=0.5)
def holds_gil() -> None:
    ctypes.PyDLL(None).sleep(100)

@dida.operator(timeout=0.5, isolation="pool")
def hangs_in_pool() -> None:
    time.sleep(100)

@dida.operator(isolation="pool")
def dies_in_pool() -> None:
    os._exit(1)

@dida.operator(isolation="process")
def dies_isolated() -> None:
    os._exit(1)

@dida.operator(atomic=True)
def waits(ctx) -> None:
    if not ctx.state.get("never", int, 0):
        raise dida.Wait

@dida.operator
async def uses_session(ctx, file: str) -> bool:
    if "task" not in SHARED:
        SHARED["task"] = asyncio.create_task(asyncio.sleep(100))
    ctx.emit("started")
    await asyncio.to_thread(wait_for, file)
    return not SHARED["task"].done()

@dida.operator(timeout=0.3)
async def blocks_loop() -> None:
    time.sleep(100)

@dida.operator
async def uses_loop() -> int:
    assert SHARED.setdefault("loop", asyncio.get_running_loop()) is asyncio.get_running_loop()
    return os.getpid()

@dida.operator
def quiet(ctx, file: str) -> None:
    with contextlib.redirect_stdout(io.StringIO()):
        ctx.emit("started")
        wait_for(file)

@dida.operator
def loud() -> None:
    print("hello")
    child = multiprocessing.get_context("fork").Process(target=print, args=("from the child",))
    child.start()
    child.join()

@dida.operator(isolation="process")
def flushes(folder: str) -> None:
    atexit.register(lambda: (wait_for(f"{folder}/go"), Path(folder, "flushed").touch()))
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with System(write(tmp_path_factory.mktemp("surroundings"), {"tasks.py": TASKS})) as system:
        system.worker("--modules", "tasks")
        yield system


@pytest.fixture
def client(system):
    with system.connect() as client:
        yield client.options(durable=True)


def overlap(client, name, folder):
    """Let a second run begin before the first ends, and end after it."""
    runs = {}
    for file in (folder / "first", folder / "second"):
        runs[file] = client.submit(name, str(file))
        next(runs[file].stream(timeout=30))
    return [file.touch() or run.value(30) for file, run in runs.items()]


def test_a_shared_task_lasts_while_any_async_step_runs(client, tmp_path):
    assert overlap(client, "uses_session", tmp_path) == [True, True]
    assert client.call("uses_session", str(tmp_path)) is False


def test_output_survives_redirections_and_forks(system, client, tmp_path):
    overlap(client, "quiet", tmp_path)
    run = client.submit("loud")
    run.value(30)
    assert next(run.logs()).text == "hello"
    until("the child's line is logged", lambda: "from the child" in system.workers[0].output)


def test_exit_handlers_run_after_the_outcome_is_sent(client, tmp_path):
    client.call("flushes", str(tmp_path))
    (tmp_path / "go").touch()
    until("the handler has run", (tmp_path / "flushed").exists)


@pytest.mark.parametrize(
    ("name", "heard"),
    [
        ("waits", "middleware"),
        ("late", "middleware TimeoutError"),
        ("late_async", "middleware TimeoutError"),
        ("hangs", "abort TimeoutError"),
        ("holds_gil", "abort TimeoutError"),
        ("hangs_in_pool", "abort TimeoutError"),
        ("dies_in_pool", "abort ChildProcessError"),
        ("dies_isolated", "abort ChildProcessError"),
    ],
)
def test_the_application_hears_how_an_attempt_ended(system, client, name, heard):
    notes = system.folder / client.submit(name).id
    until("it has heard", lambda: notes.exists() and notes.read_text())
    assert notes.read_text().splitlines() == [heard]


def test_a_blocked_loop_costs_its_runner(client):
    before = client.call("uses_loop")
    with pytest.raises(dida.RunFailed, match="did not return"):
        client.call("blocks_loop")
    assert client.call("uses_loop") != before
