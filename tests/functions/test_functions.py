"""Typed functions behave alike on real nodes and in the `dida_client` fixture."""

import asyncio
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import dida
from dida.functions.definition import Definition
from dida.testing import every_crash, local_client
from dida.worker.runner.policy import NO_TIMEOUT, policy_of
from tests.functions import functions as f
from tests.support.whole import Whole
from tools.harness.nodes import ROOT, until

real_only = pytest.mark.system


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    made = Whole(tmp_path_factory.mktemp("whole"))
    shutil.copy(f.__file__, made.folder / "operators")
    yield made
    made.end()


@pytest.fixture
def real(whole):
    with dida.connect(f"localhost:{whole.port}") as client:
        yield client


@pytest.fixture(params=["local", pytest.param("real", marks=real_only)])
def d(request):
    return request.getfixturevalue("real") if request.param == "real" else local_client(str(ROOT / "tests/functions"))


def test_calls_take_and_return_typed_values(d):
    assert d.call(f.greet, "Ada") == "Hello Ada, visit 1"
    assert d.call("greet", "Ada") == "Hello Ada, visit 2"
    assert d.state.get("visits/Ada", int) == 2
    assert d.call(f.scale, f.Line("tea", 2), by=3) == f.Line("tea", 6)
    assert d.call("Scale", line=f.Line("tea", 2)) == {"item": "tea", "count": 4}
    run = d.submit(f.on_twisted, 1)
    assert (run.value(), run.status().phase, run.cancel()) == (2, "done", False)


def test_each_step_gets_the_previous_output(d):
    chain = ["Scale", f.on_asyncio, f.on_twisted]
    assert d.run('{"line": {"item": "a", "count": 2}}', chain).result().output == "5"


def test_options_apply_to_the_copy_only(d):
    once = d.options(key="once", deadline=30)
    assert once.call(f.greet, "Bob") == once.call(f.greet, "Bob") != d.call(f.greet, "Bob")
    with pytest.raises(TypeError, match="no run option kye"):
        d.options(kye="x")


@pytest.mark.parametrize("function", [f.in_thread, f.in_process])
def test_retries_and_early_stops(d, function):
    """What the context derives from the run is the same in each attempt, or storing it would fail the retry."""
    assert d.call(function, "flaky") == 3
    assert d.submit(function, "other").outcome().reason.endswith("raised KeyError: 1")
    assert d.submit(function, "final").outcome().reason.endswith("raised NonRetryable: 1")
    stopped = d.run("stop", [function, f.unencodable]).result()
    assert (int(stopped.output) >= 2026, len(stopped.steps)) == (True, 1)


@pytest.mark.parametrize(
    ("name", "input", "text"),
    [
        ("Scale", '{"line": {"item": "a", "count": "2"}}', "$.line.count"),
        ("Scale", '{"lin": 1}', "unknown field `lin`"),
        ("unencodable", "", "cannot encode result: object has no JSON form"),
        ("unsupported", "", "unsupported annotation of parameter connection of unsupported"),
        ("forgotten", "", "forgotten in functions.py is not an operator: add @dida.operator"),
    ],
)
def test_mistakes_get_one_line_and_no_retry(d, name, input, text):
    with pytest.raises(dida.Error) as caught:
        d.run(input, [name]).result()
    assert text in str(caught.value)
    assert "\n" not in str(caught.value) and "tried" not in str(caught.value)


def test_a_bad_call_starts_nothing():
    d = local_client()
    for call in ((f.greet, 1), (f.greet,), (f.forgotten,), (f.scale, "x")):
        with pytest.raises(dida.DidaError):
            d.call(*call)
    assert not d.runs()["runs"]


def test_two_operators_of_one_name(tmp_path):
    (tmp_path / "a.py").write_text("import dida\n@dida.operator\ndef a(): 1\n@dida.operator(name='a')\ndef b(): 2\n")
    with pytest.raises(dida.Error, match=r"a is defined in lines 3 and 5 of a\.py"):
        local_client(str(tmp_path)).call("a")


def test_state(d):
    with ThreadPoolExecutor(4) as threads:
        counts = threads.map(lambda _: d.state.update("n", int, lambda n: n + 1, default=0), range(20))
    assert sorted(counts) == list(range(1, 21))
    assert [d.state.delete("n"), d.state.delete("n"), d.state.get("n", int, default=None)] == [True, False, None]
    with pytest.raises(dida.DidaError, match="no-such-record"):
        d.state.get("n", int)


def test_every_crash_accepts_functions():
    assert [run.storage.values for run in every_crash(f.greet, "Ada")] == [{"visits/Ada": "1"}] * 3


@real_only
@pytest.mark.parametrize("function", [f.until_cancelled, f.until_killed])
def test_progress_and_cancellation(real, function, tmp_path):
    run = real.submit(function, str(tmp_path / "noticed"))
    assert until("it reports", lambda: run.status().progress) == {"done": 1, "total": 4}
    assert run.cancel()
    assert run.status().phase == "cancelled"
    if function is f.until_cancelled:
        until("it notices", (tmp_path / "noticed").exists)


@real_only
def test_the_asyncio_client(whole):
    async def use():
        async with await dida.aio.connect(f"localhost:{whole.port}") as d:
            await d.state.set("visits/Cy", 4)
            run = await d.options(deadline=30).submit(f.on_twisted, 1)
            return await d.call(f.greet, "Cy"), await run.value(), (await run.status()).state

    assert asyncio.run(use()) == ("Hello Cy, visit 5", 2, "done")


@real_only
def test_operators_are_listed_with_their_schemas(real):
    found = {each["operator"]: each for each in real.operators()}
    assert (found["greet"]["signature"], found["greet"]["summary"]) == ("(name: str) -> str", "Count a visit.")
    assert found["Scale"]["schema"]["input"]["required"] == ["line"]
    assert "unsupported annotation" in found["unsupported"]["problem"]
    assert "forgotten" not in found


RESOURCE = """
import dida

def note(text):
    with open({log!r}, "a") as log:
        log.write(text + "{version} ")

@dida.resource
{a}def pool():
    note("open")
    yield {version}
    note("close")

@dida.operator
{a}def uses() -> int:
    return {w}pool()
"""


@real_only
def test_a_resource_is_made_once_and_closed_on_reload_and_shutdown(tmp_path):
    whole, log = Whole(tmp_path), tmp_path / "log"
    try:
        with dida.connect(f"localhost:{whole.port}") as d:
            for version, a, w in ((1, "", ""), (2, "async ", "await ")):
                (tmp_path / "operators/r.py").write_text(RESOURCE.format(log=str(log), version=version, a=a, w=w))
                assert {outcome.output for outcome in d.map([""] * 8, ["uses"])} == {str(version)}
        until("the old one is closed", lambda: "close1" in log.read_text())
    finally:
        whole.end()
    assert sorted(log.read_text().split()) == ["close1", "close2", "open1", "open2"]


@real_only
def test_importing_functions_does_not_import_twisted():
    code = "import sys, tests.functions.functions; assert 'twisted.internet' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


@pytest.mark.release
@real_only
def test_the_web_example(tmp_path):
    shutil.copytree(ROOT / "examples/web", tmp_path, dirs_exist_ok=True)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True)
    assert "4 passed" in done.stdout, done.stdout


def test_map_derives_a_key_for_each_input(d):
    first, again = ([run.id for run in d.options(key="batch").map("xxy", [f.greet])] for _ in range(2))
    assert first == again and len(set(first)) == 3
    assert d.options(key="batch:2").submit(f.greet, "y").id == first[2]


@pytest.mark.parametrize(
    ("own", "of_worker", "expected"), [({}, None, NO_TIMEOUT), ({}, 30, 30), ({"timeout": 5}, 9, 5)]
)
def test_an_operator_without_the_default_timeout_has_only_those_that_are_set(own, of_worker, expected):
    definition = Definition(lambda: None, {"name": "task", **own})
    assert policy_of(definition, None).timeout == own.get("timeout", 30)
    definition.has_default_timeout = False
    assert policy_of(definition, of_worker).timeout == expected
