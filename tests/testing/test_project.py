"""Local tests see a project as its running system does."""

import sys
from unittest.mock import patch

import pytest

import dida
from dida.protocols.wire.app import App
from dida.scheduler.ledger.queueing.rates import INTERVAL_FACTOR
from dida.testing import every_crash, local_client
from dida.worker.runner.code.app import AppCode
from tests.support.apps import write


@dida.operator
def count(ctx: dida.Context) -> int:
    return ctx.state.update("n", int, lambda n: n + 1, default=0)


@dida.flow
async def queued(flow) -> float:
    start = flow.now()
    for _ in range(2):
        await flow.options(queue="mail").call(count)
    return (flow.now() - start).total_seconds()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "dida.toml").write_text('[queues.mail]\nrate = "1/m"\n[schedules.s]\nevery = 1\noperators = ["count"]')
    monkeypatch.chdir(tmp_path)


def test_declared_queues_apply_but_schedules_do_not():
    with local_client() as d:
        assert d.call(queued) == pytest.approx(60 * INTERVAL_FACTOR, abs=0.1)
        assert d.state.get("n", object) == 2


@pytest.mark.parametrize(("target", "expected"), [(count, "41"), (queued, "42")])
def test_every_crash_takes_declared_queues_and_typed_records(target, expected):
    assert {run.storage.values["n"] for run in every_crash(target, records={"n": 40})} == {expected}


def load(folder, files, **settings):
    write(folder, files)
    code = AppCode(str(folder), App(path=(".",), **settings))
    with patch.object(sys, "path", [str(folder), str(folder / "inner"), *sys.path]), patch.dict(sys.modules):
        code.load()
    return code


def test_a_module_that_is_imported_under_two_names_gets_advice(tmp_path):
    files = {"inner/twice.py": "import dida\n@dida.task\ndef send(): ..."}
    with pytest.raises(dida.DidaError, match=r"imported as twice and as inner\.twice: use one of these names"):
        load(tmp_path, files, modules=("twice", "inner.twice"))


def test_a_wrapper_that_no_send_would_reach_gets_a_warning(tmp_path):
    text = """
        import dida, functools
        def wrap(function): return functools.wraps(function)(lambda: function())
        @wrap
        @dida.task
        def send(): ...
        alias, quiet = send, wrap(send)
    """
    (warning,) = load(tmp_path, {"wrapped.py": text}, modules=("wrapped",)).warnings()
    assert warning.startswith("quiet in wrapped.py wraps send")


def test_such_a_wrapper_fails_the_tests_of_its_project(tmp_path):
    text = "import dida, functools\n@dida.task\ndef wipe(): ...\nguarded = functools.wraps(wipe)(lambda: wipe())"
    write(tmp_path, {"dida.toml": '[app]\nmodules = ["guarding"]', "guarding.py": text})
    refusal = pytest.raises(dida.Error, match=r"guarded in guarding\.py wraps wipe")
    with patch.object(sys, "path", list(sys.path)), patch.dict(sys.modules), refusal, local_client():
        pass
