"""Each attempt has a context of its own, resources outlive it, and exception groups count by what is in them."""

import runpy
import shutil

import pytest

import dida
from dida.testing import local_client
from tests.functions import context_operators as f
from tests.support.whole import Whole

pytestmark = pytest.mark.essential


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


@pytest.fixture(params=["local", pytest.param("real", marks=pytest.mark.system)])
def d(request):
    return request.getfixturevalue("real") if request.param == "real" else local_client()


@pytest.mark.parametrize("login", [f.login, f.login_async])
def test_a_step_does_not_see_the_context_of_an_earlier_one(d, login):
    assert d.run("acme", [login, f.who]).value() == ["nobody", 28]
    assert [d.call(each) for each in (f.who, f.who_async) * 5] == [["nobody", 28]] * 10


def test_each_branch_of_a_flow_has_its_own_context(d):
    assert d.call(f.branches) == [["a", 3], ["b", 4], ["outer", 28]]


def test_the_tasks_of_a_plain_resource_outlive_the_step_that_made_it(d):
    assert [d.call(f.query, n) for n in range(3)] == [0, 1, 2]


def test_a_group_is_retried_or_not_by_the_exceptions_in_it(d):
    def reason(*names):
        return d.submit(f.settle, list(names)).outcome().reason

    assert reason("final").endswith("raised NonRetryable: final")
    assert reason("passing", "final").endswith("raised NonRetryable: final (and 1 more)")
    assert reason("passing").endswith("raised ConnectionError: passing (tried 3 times)")
    assert "tried" not in reason("passing", "other")
    assert d.call(f.settle, ["stop"]) == "stop"


def test_a_failure_brings_its_traceback_to_a_waiting_client(d):
    with pytest.raises(dida.RunFailed) as plain:
        d.call(f.slow_failure)
    assert "in slow_failure" in plain.value.traceback and plain.value.traceback in plain.value.__notes__[0]
    with pytest.raises(dida.RunFailed) as flow:
        d.call(f.outer)
    positions = [flow.value.traceback.index(f"in {name}") for name in ("slow_failure", "inner", "outer")]
    assert positions == sorted(positions) and flow.value.reason.endswith("the end")
    assert "(tried 2 times)" in flow.value.traceback


def test_a_run_is_found_by_its_key(d):
    for key, durable in (("plain", False), ("durable", True)):
        run = d.options(key=key, durable=durable).submit(f.who)
        assert (d.find(key=key).id, d.find(key=key).value()) == (run.id, ["nobody", 28])
    with pytest.raises(dida.errors.NoSuchRun, match="idempotency key"):
        d.find(key="unknown")
    with pytest.raises(TypeError):
        d.find()


@pytest.mark.system
@pytest.mark.parametrize("function", [f.pay, f.pay_isolated, f.pay_async])
@pytest.mark.parametrize("durable", [False, True])
def test_workers_keep_generated_defaults(real, function, durable):
    first, second = (real.options(durable=durable).run({"what": "x"}, [function]).value() for _ in range(2))
    assert first != second


TWIN = """
import dida

@dida.operator
def send() -> str:
    return {name!r}

@dida.flow
async def notify(flow) -> str:
    return {name!r}
"""


@pytest.mark.system
def test_a_call_never_runs_another_function_of_the_same_name(whole, real):
    modules = []
    for name in ("mail", "phone/mail"):
        (path := whole.folder / f"operators/{name}.py").parent.mkdir(exist_ok=True)
        path.write_text(TWIN.format(name=name))
        modules.append(runpy.run_path(str(path)))
    for name in ("send", "notify"):
        assert real.call(modules[0][name]) == real.call(name) == "mail"
        with pytest.raises(dida.RunFailed, match=r"defined in mail\.py and phone/mail\.py"):
            real.call(modules[1][name])

    @dida.flow
    async def both(flow) -> list[str]:
        return await flow.gather(*(flow.call(each["send"]) for each in modules))

    assert local_client().call(both) == ["mail", "phone/mail"]


@pytest.mark.system
def test_a_flow_runs_as_soon_as_its_file_is_repaired(whole, real):
    text = TWIN.format(name="fine").replace("notify", "repaired").replace("send", "unused")
    (path := whole.folder / "operators/repaired.py").write_text(text + "(")
    assert "was never closed" in real.submit("repaired").outcome().reason
    path.write_text(text)
    assert real.call("repaired") == "fine"
