"""Streams, published values, requests, `once`, unique runs and `Wait` are alike on real nodes and in `dida_client`."""

from dataclasses import dataclass
from uuid import UUID

import pytest

import dida
from dida.errors import BadRequest, IdInUse, TimedOut
from dida.testing import local_client
from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.essential

OPERATORS = """
import dataclasses, logging, sys, random, uuid
import dida

@dataclasses.dataclass
class Item:
    name: str
    count: int

@dida.task
def page(ctx: dida.Context, number: int) -> None:
    ctx.state.set("last page", number)
    page.options(unique="crawl").enqueue(min(number + 1, 3))

@dida.operator
def words(ctx, count: int) -> int:
    for number in range(count):
        ctx.emit(str(number))
    return count

@dida.operator
async def async_words(ctx: dida.AsyncContext) -> str:
    async def answer() -> Item:
        ctx.emit(1)
        await ctx.emit({"a": None})
        return Item("x", 1)
    return (await ctx.once("answer", answer)).name + await ctx.once("plain", str, 5)

@dida.operator(isolation="process")
def isolated_words(ctx) -> int:
    ctx.emit("far")
    return ctx.once("number", lambda: 7)

@dida.operator(inline=True)
def inline_words(ctx) -> int:
    ctx.emit("near")
    return ctx.once("number", lambda: 8)

@dida.flow
async def story(flow) -> None:
    flow.emit("begin")
    await flow.call(words, 2)
    flow.emit(await flow.call(inline_words))
    await flow.sleep(0.05)
    flow.emit("end")

@dida.operator(retries=1, backoff=0.01)
def second_try(ctx) -> list:
    def kept():
        ctx.emit("kept")
        return random.random()
    number, id = ctx.once("number", kept), ctx.once("id", uuid.uuid4)
    ctx.state.set(f"number/{ctx.run}", [number, id.hex])
    if ctx.attempt == 1:
        ctx.emit("lost")
        raise RuntimeError("again")
    return [number, id.hex]

@dida.operator
def draws(ctx, key: str) -> None:
    ctx.emit(str(ctx.once("id", uuid.uuid4)))
    ctx.emit(ctx.once("text", lambda: uuid.uuid4().hex))
    raise RuntimeError(key)

@dida.operator
def misuse(ctx, how: str) -> None:
    if how == "twice":
        ctx.once("a", int), ctx.once("a", int)
    elif how == "state":
        ctx.once("a", ctx.state.get, "key", int, default=0)
    elif how == "changed":
        ctx.once("a", lambda: Item("x", 1))
    elif how == "large":
        ctx.emit("x" * 70_000)
    elif how == "object":
        ctx.emit(object())
    raise dida.Wait

@dida.operator(atomic=True)
def atomic_misuse(ctx, how: str) -> None:
    if how == "emit":
        ctx.emit(1)
    raise dida.Wait

@dida.operator
def noisy(lines: int) -> None:
    print("plain", end="")
    logging.getLogger("shop").warning("two\\nlines")
    for number in range(lines):
        print(number, "x" * 50, file=sys.stderr)

@dida.flow
async def chatty(flow, lines: int) -> None:
    print("before")
    await flow.call(noisy, lines)
    await flow.sleep(0.3)
    logging.getLogger("shop").error("after")

@dida.operator
def stops(text: str) -> str:
    raise dida.Stop("stopped")

@dida.flow
async def cart(flow, total: int) -> int:
    while True:
        flow.publish("total", total)
        request = await flow.request("add", Item)
        if request.value.name == "end":
            return total
        total += request.value.count
        request.reply(total)
        flow.publish("last", request.value)
        if request.value.name == "restart":
            flow.restart(total)

@dida.operator
def echo(text: str) -> str:
    return text

@dida.flow
async def held(flow, text: str) -> str:
    return text + await flow.signal("go", str)

@dida.operator(atomic=True)
def acquire(ctx, key: str) -> int:
    free = ctx.state.get(key, int, default=0)
    ctx.state.set(key, free - 1)
    if not free:
        raise dida.Wait
    return free
"""


@dataclass
class Item:
    name: str
    count: int


@pytest.fixture(
    scope="module",
    params=["dida_client", *(pytest.param(each, marks=pytest.mark.system) for each in ("folder", "app"))],
)
def d(request, tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("live"), {"operators/live.py": OPERATORS})
    if request.param == "dida_client":
        with local_client(str(folder / "operators")) as client:
            yield client
        return
    worker = f"--modules live --path {folder / 'operators'}" if request.param == "app" else ""
    system = DurableSystem(folder, "s1 w1 sc1", worker=worker)
    system.more = {"DIDA_URL": system.urls("scheduler")["sc1"]}  # for the tasks that send
    with system, system.connect() as client:
        until("the worker has its operators", client.operators)
        yield client


@pytest.fixture
def durable(d):
    return d.options(durable=True)


def values(run, **options):
    return [item.value for item in run.stream(timeout=30, **options)]


def test_a_stream_has_every_item_in_order_and_resumes_at_an_offset(durable):
    run = durable.submit("words", 1500)
    assert [(item.offset, item.value) for item in run.stream()] == [(n + 1, str(n)) for n in range(1500)]
    assert values(run, after=1498) == ["1498", "1499"]
    assert values(run, after=5000) == []


def test_steps_and_their_flow_share_one_stream(d):
    run = d.submit("story")
    assert values(run) == ["begin", "0", "1", "near", 8, "end"]
    assert [item.operator for item in run.stream()][:2] == ["story", "words"]


@pytest.mark.parametrize(
    ("name", "items", "result"), [("async_words", [1, {"a": None}], "x5"), ("isolated_words", ["far"], 7)]
)
def test_every_kind_of_step_emits_and_records(durable, name, items, result):
    run = durable.submit(name)
    assert (values(run), run.value(30)) == (items, result)


def test_a_retry_gets_the_records_and_supersedes_the_other_items(durable):
    run = durable.submit("second_try")
    kept, lost, notice = run.stream()
    assert (kept.value, lost.value, notice.kind) == ("kept", "lost", "superseded")
    assert (notice.supersedes(kept), notice.supersedes(lost)) == (False, True)
    assert run.value() == durable.state.get(f"number/{run.id}", object)


def test_records_outlive_a_failure_until_a_fresh_retry(durable):
    run = durable.submit("draws", "no")
    first = values(run)
    UUID(first[0])
    assert values(run.retry(), after=2) == [None, *first]
    assert not set(values(run.retry(fresh=True), after=5)) & set(first)


@pytest.mark.parametrize(
    ("name", "how", "error"),
    [
        ("misuse", "twice", "was called twice in one attempt"),
        ("misuse", "state", "must not use ctx.state"),
        ("misuse", "changed", "annotate the function's return type"),
        ("misuse", "large", "has 70,002 bytes, more than 65,536"),
        ("misuse", "object", "cannot encode emitted item"),
        ("misuse", "wait", "only an atomic step can raise dida.Wait"),
        ("atomic_misuse", "emit", "an atomic step may run several times"),
        ("atomic_misuse", "wait", "without reading a record"),
    ],
)
def test_a_mistake_fails_the_step_with_a_reason(durable, name, how, error):
    assert error in durable.submit(name, how).outcome().reason


def test_a_plain_run_says_that_it_is_not_durable(d):
    run = d.submit("words", 1)
    assert "ctx.emit needs a durable run" in run.outcome().reason
    assert "dida.Wait needs a durable run" in d.submit("acquire", "plain").outcome().reason
    with pytest.raises(BadRequest, match="stream needs a durable run"):
        values(run)


def test_a_step_can_stop_its_chain_wherever_it_runs(d):
    assert d.run("", ["stops", "misuse"]).result().output == "stopped"


def test_an_item_of_another_type_is_an_error_for_its_reader(durable):
    with pytest.raises(dida.InvalidValue, match="item 1 of run"):
        values(durable.submit("words", 1), type=Item)


def test_a_request_gets_its_reply_and_its_key_gets_that_again(d):
    run = d.submit("cart", 0)
    assert [run.ask("add", Item("a", 2), key=key) for key in "aba"] == [2, 4, 2]
    assert run.ask("add", Item("restart", 1), int, key="c") == 5
    assert [run.ask("add", Item("a", 2), key=key) for key in "cad"] == [5, 2, 7]
    assert (run.published("total"), run.published("last", Item)) == (7, Item("a", 2))
    with pytest.raises(BadRequest, match="invalid value for request add"):
        run.ask("add", "a text")
    with pytest.raises(TimedOut):
        run.ask("misspelt", 1, timeout=0.1)
    with pytest.raises(BadRequest, match=r"ended .* without replying"):
        run.ask("add", Item("end", 0))
    with pytest.raises(BadRequest, match="already ended"):
        run.ask("add", Item("a", 1))
    assert run.ask("add", Item("a", 2), key="b") == 4
    assert run.published() == {"total": 7, "last": {"name": "a", "count": 2}}
    assert run.published("other", default=1) == 1


def test_a_unique_key_has_one_open_run(d):
    unique = d.options(unique="one")
    first = unique.submit("held", "a")
    assert unique.submit("held", "b").id == first.id
    with pytest.raises(IdInUse, match="holds that unique key, with held"):
        unique.submit("echo", "b")
    first.cancel()
    first.outcome()
    second = unique.submit("held", "c")
    assert second.id != first.id
    with pytest.raises(BadRequest, match=f"run {second.id} holds the unique key"):
        first.retry()
    second.signal("go", "!")
    assert second.value() == "c!"


def test_a_task_sends_its_next_page_under_its_own_unique_key(d):
    d.options(unique="crawl").submit("page", 1).value()
    getattr(d, "advance", lambda seconds: None)(1)
    until("the last page is reached", lambda: d.state.get("last page", int) == 3)
    until("the crawl has ended", lambda: [run["phase"] for run in d.runs(operator="page")["runs"]] == ["done"] * 3)


def test_debounce_keeps_the_newest_input_and_queues_one_more_run(d):
    def submit(text, key=None):
        return d.options(unique="two", debounce=0.5, key=key).submit("held", text)

    d.set_queue("default", concurrency=0)
    d.pause_queue("default")
    first, same = submit("a", "k1"), submit("b", "k2")
    assert first.id == same.id == submit("c").id == submit("b", "k2").id == submit("a", "k1").id
    d.resume_queue("default")
    getattr(d, "advance", lambda seconds: None)(1)
    until("it has started", lambda: first.status().get("signals"))
    following = submit("d")
    assert submit("e").id == following.id != first.id
    following.signal("go", "?")
    getattr(d, "advance", lambda seconds: None)(1)
    until("its delay is over", lambda: following.status().waiting_for == "the run before it")
    first.signal("go", "!")
    assert (first.value(), following.value()) == ("c!", "e?")


@pytest.mark.parametrize(
    ("options", "error"), [({"debounce": 1}, "needs a unique"), ({"unique": "u", "max_wait": 1}, "needs debounce")]
)
def test_an_option_that_would_do_nothing_is_refused(d, options, error):
    with pytest.raises(BadRequest, match=error):
        d.options(**options).submit("echo", "")


def test_steps_wait_for_a_record_oldest_first(durable):
    runs = [durable.submit("acquire", "slots") for _ in range(4)]
    until("all wait", lambda: all(run.status().phase == "waiting" for run in runs))
    assert runs[0].status().waiting_for == "a change of 'slots'"
    assert durable.state.get("slots", object, default=None) is None
    runs[1].cancel()
    durable.state.set("slots", 2)
    assert (runs[0].value(30), runs[2].value(30), runs[1].status().phase) == (2, 1, "cancelled")
    until("the last one waits again", lambda: runs[3].status().phase == "waiting")
    durable.state.set("slots", 1)
    assert runs[3].value(30) == 1


def test_a_deadline_ends_a_wait(durable):
    assert "deadline of 1 s" in durable.options(deadline=1).submit("acquire", "never").outcome().reason


def test_a_log_has_the_lines_of_a_flow_and_its_steps(d):
    run = d.submit("chatty", 1)
    assert [(line.operator, line.level, line.text[:6]) for line in run.logs(follow=True)] == [
        ("chatty", "STDOUT", "before"),
        ("noisy", "STDOUT", "plain"),
        ("noisy", "WARNING", "two"),
        ("noisy", "WARNING", "lines"),
        ("noisy", "STDERR", "0 xxxx"),
        ("chatty", "ERROR", "after"),
    ]
    assert {line.operator for line in d.find(run.children().children[0]["run"]).logs()} == {"noisy"}


def test_a_flood_of_output_leaves_gaps_that_the_log_reports(d):
    run = d.submit("noisy", 30_000)
    run.value()
    lines = list(run.logs())
    assert len(lines) < 5000
    assert "no longer has" in lines[0].text
    assert any(line.level == "GAP" and "came faster than" in line.text for line in lines)
