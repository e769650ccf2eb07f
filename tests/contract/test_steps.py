"""What a step may rely on. Every host and `dida_client` give the same outcomes, reasons, logs, streams and records.

The exceptions are those in the table of docs/reference/tasks.md.
"""

import re
from contextlib import ExitStack
from functools import cache

import pytest
from attrs import frozen

import dida
from dida.testing import local_client
from tests.support.apps import System, is_alive, write
from tests.support.engines import CONNECTED, cluster_of
from tools.harness.nodes import until
from tools.harness.secured import SECURED

STEPS = """
import asyncio, contextlib, contextvars, decimal, io, logging, os, subprocess, sys, threading, time
import dida

decimal.setcontext(decimal.Context(rounding=decimal.ROUND_HALF_UP))
TENANT = contextvars.ContextVar("tenant")
TENANT.set("from the import")
LIBRARY = {"__name__": "library"}
exec("import logging\\ndef log(level, text): logging.getLogger('library').log(level, text)", LIBRARY)

@dida.operator(HOST)
async def stores_ID(ctx) -> dict:
    await ctx.state.set(ctx.run, 1)
    ctx.emit("item")
    return {"count": await ctx.state.update(ctx.run, int, lambda count: count + 1), "attempt": ctx.attempt}

@dida.operator(retries=1, backoff=0, HOST)
async def retried_ID(ctx) -> list:
    await ctx.state.update(ctx.run, int, lambda count: count + 1, default=0)
    first = await ctx.once("first", lambda: ctx.attempt)
    print("attempt", ctx.attempt)
    if ctx.attempt == 1:
        raise OSError("again")
    return [first, ctx.attempt]

@dida.operator(retries=1, backoff=0, HOST)
async def fails_ID(ctx) -> None:
    await ctx.state.set(ctx.run, 1)
    raise KeyError("missing")

@dida.operator(retries=3, HOST)
async def gives_up_ID() -> None:
    raise dida.NonRetryable("no")

@dida.operator(atomic=True, HOST)
async def rolls_back_ID(ctx) -> None:
    await ctx.state.set(ctx.run, 1)
    raise ValueError("undo")

@dida.operator(HOST)
async def stops_ID() -> int:
    raise dida.Stop(7)

@dida.operator(HOST)
async def exits_ID() -> None:
    sys.exit(3)

@dida.operator(HOST)
async def logs_ID() -> None:
    print("out")
    print("err", file=sys.stderr)
    with contextlib.redirect_stdout(io.StringIO()):
        print("hidden")
    logging.getLogger(__name__).debug("own detail")
    logging.getLogger(__name__).info("own news")
    LIBRARY["log"](logging.INFO, "a token")
    LIBRARY["log"](logging.WARNING, "a warning")
    print("no line end", end="")

@dida.operator(retries=1, backoff=0, HOST)
async def context_ID(ctx) -> list:
    if ctx.attempt == 1:
        TENANT.set("from an attempt")
        decimal.getcontext().rounding = decimal.ROUND_DOWN
        raise OSError
    return [TENANT.get(), str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))]

@dida.operator(HOST)
async def unawaited_ID(ctx) -> None:
    ctx.storage.write("anywhere", "1")

@dida.operator(HOST)
async def straggler_ID(ctx, folder: str) -> None:
    def late():
        while not os.path.exists(f"{folder}/go"):
            time.sleep(0.01)
        try:
            ctx.storage.write(ctx.run, "1")
        except dida.DidaError:
            open(f"{folder}/refused", "w").close()
    threading.Thread(target=late, daemon=True).start()

@dida.operator(HOST)
async def starts_ID(ctx) -> None:
    program = subprocess.Popen(["sleep", "100"], start_new_session=True)
    ctx.emit(program.pid)
    while program.poll() is None:
        await asyncio.sleep(0.01)

@dida.operator(timeout=0.5, HOST)
async def slow_ID(ctx) -> None:
    await asyncio.sleep(1)
    await ctx.state.set(ctx.run, 1)
"""
OPTIONS = {"thread": "", "pool": 'isolation="pool"', "process": 'isolation="process"', "dask": 'engine="dask"'}
HOSTS = [
    *(
        f"{code}-{option}-{kind}"
        for code in ("app", "folder")
        for option in ("thread", "pool")
        for kind in ("def", "async")
    ),
    "forked-pool-def",
    "forked-pool-async",
    "forked-thread-def",
    "app-process-def",
    "folder-process-def",
    "engine-dask-def",
    "fixture-thread-def",
    "fixture-thread-async",
]


def source(option, kind):
    text = STEPS.replace("HOST", OPTIONS[option]).replace("_ID", f"_{option}_{kind}")
    if kind == "async":
        return text
    return text.replace("async def", "def").replace("await ", "").replace("asyncio.sleep", "time.sleep")


@frozen
class Seen:
    output: object = None
    reason: str = ""
    logs: tuple = ()
    stream: tuple = ()
    stored: int | None = None


@frozen
class Host:
    client: object
    suffix: str

    def submit(self, name, *arguments):
        return self.client.options(durable=True).submit(name + self.suffix, *arguments)

    def observe(self, run):
        output = None
        reason = ""
        try:
            output = run.value(60)
        except dida.RunFailed as problem:
            reason = re.sub(r".* at position 0 on \w+ ", "", problem.outcome.reason)
        logs = tuple((line.level.lower(), line.text) for line in run.logs())
        stream = () if reason else tuple(item.value for item in run.stream())
        return Seen(output, reason, logs, stream, self.client.state.get(run.id, int, None))


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    @cache
    def connect(code):
        folder = tmp_path_factory.mktemp(code)
        kinds = [host.split("-")[1:] for host in HOSTS if host.startswith(code)]
        write(folder, {f"steps/{option}_{kind}.py": source(option, kind) for option, kind in kinds})
        if code == "fixture":
            return stack.enter_context(local_client(str(folder / "steps")))
        options = ["--modules" if code == "app" else "--operators", "steps"]
        if code == "forked":
            write(folder, {"dida.toml": '[app]\nmodules = ["steps"]\nfork = true'})
            options = ["--processes", "2"]
        if code == "engine":
            cluster = cluster_of("dask", tmp_path_factory.mktemp("dask"))
            stack.callback(cluster.end)
            options += ["--engine", f"dask={cluster.address}"]
        system = stack.enter_context(System(folder))
        worker = system.worker(*options)
        until("the engine is there", lambda: {*worker.status().get("engines", {}).values()} <= {"connected"}, CONNECTED)
        return stack.enter_context(system.connect())

    with ExitStack() as stack:
        yield connect


@pytest.fixture
def host(request, clients):
    code, option, kind = request.param.split("-")
    return Host(clients(code), f"_{option}_{kind}")


def on_hosts(but=()):
    names = [name for name in HOSTS if not set(but) & set(name.split("-"))]
    without_tls = pytest.mark.skipif(SECURED, reason="workers with TLS refuse a cluster without")
    marks = {"app": pytest.mark.essential, "fixture": pytest.mark.essential, "engine": without_tls}
    marked = [pytest.param(name, marks=marks.get(name.split("-")[0], ())) for name in names]
    return pytest.mark.parametrize("host", marked, indirect=True)


EXPECTED = {
    "stores": Seen({"count": 2, "attempt": 1}, stream=("item",), stored=2),
    "retried": Seen([1, 2], logs=(("stdout", "attempt 1"), ("stdout", "attempt 2")), stored=1),
    "fails": Seen(reason="raised KeyError: 'missing' (tried 2 times)", stored=1),
    "gives_up": Seen(reason="raised NonRetryable: no"),
    "rolls_back": Seen(reason="raised ValueError: undo"),
    "stops": Seen(7),
    "exits": Seen(reason="raised SystemExit: 3"),
    "context": Seen(["from the import", "2.67"]),
    "logs": Seen(
        logs=(
            ("stdout", "out"),
            ("stderr", "err"),
            ("info", "own news"),
            ("warning", "a warning"),
            ("stdout", "no line end"),
        )
    ),
}


@on_hosts()
@pytest.mark.parametrize("name", EXPECTED)
def test_a_step_has_the_same_result_everywhere(host, name):
    assert host.observe(host.submit(name)) == EXPECTED[name]


@on_hosts(but=["def"])
def test_a_write_must_be_awaited(host):
    assert host.observe(host.submit("unawaited")).reason.endswith("were answered: await them")


@on_hosts(but=["async", "process"])
def test_a_thread_that_outlives_its_step_stores_nothing(host, tmp_path):
    run = host.submit("straggler", str(tmp_path))
    run.value(60)
    (tmp_path / "go").touch()
    until("the write is refused", (tmp_path / "refused").exists)
    assert host.observe(run).stored is None


@on_hosts(but=["fixture"])
def test_a_step_times_out(host):
    seen = host.observe(host.submit("slow"))
    assert seen.reason.startswith("did not return within 0.5 s, the limit is its own timeout")
    assert seen.stored is None


@on_hosts(but=["fixture"])
def test_a_cancelled_step_leaves_no_program_behind(host):
    run = host.submit("starts")
    pid = next(run.stream(timeout=60)).value
    assert is_alive(pid)
    run.cancel()
    until("the program has ended", lambda: not is_alive(pid))
