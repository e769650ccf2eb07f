"""Transactions and atomic steps, on real nodes and in memory."""

import json
import shutil
from contextlib import contextmanager
from uuid import uuid4

import pytest
from click.testing import CliRunner
from twisted.internet.defer import CancelledError, Deferred

import dida
from dida.cli.main import main
from dida.console.puppetmaster.script import parse_command
from dida.testing import MemoryStorage, every_crash, local_client
from dida.testing.memory import MemoryClient
from tests.functions import bank
from tests.support.spread import spread
from tests.support.whole import Whole

real_only = pytest.mark.system
MOVES = [
    *(bank.plain, bank.plain_async, bank.plain_isolated),
    *(bank.atomic, bank.atomic_async, bank.atomic_twisted, bank.atomic_isolated),
]


@contextmanager
def running(folder, *storage):
    whole = Whole(folder, storage=storage)
    try:
        shutil.copy(bank.__file__, folder / "operators")
        yield f"localhost:{whole.port}"
    finally:
        whole.end()


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with running(tmp_path_factory.mktemp("whole")) as url:
        yield url


@pytest.fixture(params=["local", pytest.param("real", marks=real_only)])
def d(request):
    with dida.connect(request.getfixturevalue("url")) if request.param == "real" else local_client() as client:
        yield client


@pytest.fixture
def at():
    return uuid4().hex


def balances(storage, at=""):
    return storage.transact(lambda tx: [tx.get(at + key, int, default=0) for key in "ab"])


def others_move(storage):
    """Move often enough to discard every version seen so far."""
    for _ in range(12):
        storage.transact(lambda tx: bank.move(tx, ""))


@pytest.mark.parametrize("move", MOVES)
def test_concurrent_steps_each_move_once(d, at, move):
    runs = [d.run(at, [move, move, bank.audit]) for _ in range(4)]
    assert [run.result().output for run in runs] == ["0"] * 4
    assert balances(d.storage, at) == [-8, 8]


@pytest.mark.parametrize(
    ("move", "zombie"),
    spread(
        [*MOVES, bank.erratic],
        [False, True],
        always=[
            *((move, True) for move in (bank.plain, bank.atomic, bank.atomic_async, bank.erratic)),
            *((move, False) for move in (bank.plain_async, bank.plain_isolated)),
            *((move, False) for move in (bank.atomic_twisted, bank.atomic_isolated)),
        ],
    ),
)
def test_every_crash(move, zombie):
    chain = [bank.audit, move, move, bank.audit]
    for run in every_crash(chain, "", {"a": "0"}, meanwhile=others_move, zombie=zombie):
        assert (run.output, balances(run.storage)) == ("0", [-14, 14]), run.crash
        assert move is not bank.erratic or run.steps[2].output == run.storage.values["token"]


def test_stop_commits(d, at):
    assert d.run(at, [bank.stops, bank.atomic]).result().output == "[1]"
    assert balances(d.storage, at) == [-1, 1]
    for run in every_crash([bank.stops, bank.atomic]):
        assert (run.output, balances(run.storage)) == ("[1]", [-1, 1])


@pytest.mark.parametrize(("step", "text"), [(bank.raises, "ValueError: 1"), (bank.bypasses, "use ctx.state")])
def test_a_failed_step_changes_nothing(d, at, step, text):
    assert text in d.run(at, [step]).outcome().reason
    assert balances(d.storage, at) == [0, 0]


def test_limits(d, at):
    for count, value, text in ((101, "1", "at most 100"), (3, "x" * 400_000, "line-too-long"), (1, "\ud800", "")):
        with pytest.raises(dida.Error, match=text or None):
            d.storage.commit({}, {f"{at}{n}": value for n in range(count)})
    assert d.state.get(f"{at}0", object, default=None) is None
    assert d.call(bank.long_output, 100_000) == '"' * 100_000
    if hasattr(d, "system"):
        d.system.catalog.blobs = ""  # like the real one, it then has no blob store
    assert "atomic step" in d.submit(bank.long_output, 200_000).outcome().reason


@pytest.mark.parametrize("conflicts", [1, 3])
def test_an_exception_caused_by_mixed_state_is_a_conflict(conflicts):
    storage, tries = MemoryStorage(), []

    def body(tx):
        tries.append(a := tx.get("a", int, default=0))
        if len(tries) <= conflicts:
            others_move(storage)
        assert a + tx.get("b", int) == 0
        return a

    assert storage.transact(body) == -12 * conflicts


def test_conflicts_end_at_the_deadline():
    storage = MemoryStorage()
    with pytest.raises(dida.Error, match="conflicts, last on 'a'"):
        storage.transact(lambda tx: (bank.move(tx, ""), storage.write("a", "0")))
    assert storage.values == {"a": "0"}


def test_cancelling_is_not_a_conflict():
    storage = MemoryStorage()
    client = MemoryClient(storage)

    async def body(tx):
        if await bank.move_async(tx, "") == 1:
            await Deferred()

    client.call = lambda request: Deferred.fromCoroutine(dida.functions.state.awaitable(storage.call)(request))
    work = Deferred.fromCoroutine(client.transact(body))
    others_move(storage)
    work.cancel()
    with pytest.raises(CancelledError):
        client.result(work)
    assert balances(storage) == [-12, 12]


@real_only
def test_a_step_that_commits_and_then_times_out_succeeds(url, at):
    with dida.connect(url) as d:
        assert d.run(at, [bank.atomic, bank.stalls, bank.atomic]).result().output == "3"
        assert balances(d.storage, at) == [-3, 3]


@real_only
def test_a_step_that_fails_by_timeout_never_commits_later(tmp_path):
    with running(tmp_path, "--gossip-delay", "600") as url, dida.connect(url) as d:
        d.storage.commit({}, {"a": "0"})
        assert "0.1 s" in d.run("", [bank.late]).outcome().reason
        failed = d.run("", [bank.hurried]).outcome().reason  # its commit is in flight at the timeout
        assert balances(d.storage) == ([0, 0] if failed else [-1, 1])


@real_only
def test_two_groups(tmp_path):
    keys = list("abcdefgh")
    with running(tmp_path, "--replication-factor", "1") as url, dida.connect(url) as d:
        with pytest.raises(dida.Error, match="must be in one group"):
            d.storage.commit({}, dict.fromkeys(keys, "5"))
        assert d.call(bank.both_groups, keys * 2) == [1] * 8 + [2] * 8


@real_only
def test_the_command_line(url, tmp_path):
    def commit(*words, input=None):
        return CliRunner().invoke(main, ["commit", *words, "--url", url, "-o", "json"], input=input)

    versions = json.loads(commit("--check", "x=", "--write", "x=a=b", "--write", "y=").stdout)["versions"]
    (tmp_path / "f").write_text(text := '{"checks": {"x": null, "y": null}, "writes": {"z": "1"}}')
    for done in (commit(text), commit(f"@{tmp_path}/f"), commit("-", input=text), commit(input=text)):
        assert (done.exit_code, json.loads(done.stdout)) == (1, {"stale": versions})
    for bad in (
        "",
        "{",
        "[]",
        '{"check":{}}',
        '{"writes":{"x":1}}',
        "--write x",
        "--check x=y",
        "--write x=1 --delete x",
    ):
        assert commit(*bad.split()).exit_code == 2, bad
    assert commit("--check", f"x={versions['x']}", "--delete", "y").exit_code == 0
    with dida.connect(url) as d:
        assert d.storage.transact(lambda tx: [tx.get(key, str, default=None) for key in "xyz"]) == ["a=b", None, None]


def test_the_console_keeps_json_as_written():
    assert parse_command('commit {"writes": {"a": "x  # y"}} # why').transaction.writes == {"a": "x  # y"}
    with pytest.raises(dida.Error, match="invalid commit"):
        parse_command('commit {"writes": {"a": "x"}} more')


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(("method", "more"), [("set", (1,)), ("delete", ()), ("update", (int, abs, 0))])
def test_a_change_that_is_not_awaited_fails_its_step(dida_client, atomic, method, more):
    @dida.operator(atomic=atomic)
    async def careless(ctx: dida.AsyncContext) -> None:
        await ctx.state.set("other", 1)
        getattr(ctx.state, method)("k", *more).close()  # else Python warns as well

    with pytest.raises(dida.RunFailed, match=rf"{method}\('k', …\) was not awaited"):
        dida_client.call(careless)
    assert dida_client.state.get("other", int, default=0) == (0 if atomic else 1)


def test_a_deletion_of_a_blob_that_is_not_awaited_fails_its_step(dida_client):
    @dida.operator
    async def erase(ctx: dida.AsyncContext, blob: dida.Blob, is_awaited: bool) -> None:
        work = ctx.blobs.delete(blob)
        await work if is_awaited else work.close()

    blob = dida_client.blobs.put(b"private", keep=True)
    with pytest.raises(dida.RunFailed, match=r"blobs.delete\(…\) was not awaited"):
        dida_client.call(erase, blob, False)
    dida_client.call(erase, blob, True)


def test_an_atomic_step_cannot_delete_a_blob(dida_client):
    """If its transaction failed afterwards, a record would still name the blob."""

    @dida.operator(atomic=True)
    def erase(ctx: dida.Context, blob: dida.Blob) -> None:
        ctx.blobs.delete(blob)

    @dida.operator(atomic=True)
    async def erase_async(ctx: dida.AsyncContext, blob: dida.Blob) -> None:
        await ctx.blobs.delete(blob)

    for operator in (erase, erase_async):
        with pytest.raises(dida.RunFailed, match=r"has no ctx\.blobs\.delete: use another step"):
            dida_client.call(operator, dida_client.blobs.put(b"private", keep=True))


def test_a_missing_await_or_default_is_named(dida_client):
    @dida.operator
    async def careless(ctx: dida.AsyncContext):
        work = ctx.state.get("k", object)
        work.close()
        return work

    with pytest.raises(dida.RunFailed, match="put await before the call"):
        dida_client.call(careless)
    with pytest.raises(dida.errors.InvalidValue, match="pass a default as default=0"):
        dida_client.state.get("k", 0)


def test_an_overlong_commit_is_refused_before_it_is_sent(d, at):
    """A node would close the connection, which other calls share."""
    assert "exceed the line length limit" in d.submit(bank.long_commit, at).outcome().reason
    for character, count in (("語", 400_000), ("\x01", 200_000)):
        with pytest.raises(dida.errors.LineTooLong, match="exceed the line length limit"):
            d.storage.commit({}, {at: character * count})
    assert d.state.get(at, object, default=None) is None
