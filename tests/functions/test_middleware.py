"""Middleware wraps each attempt, in the step's own thread or task."""

import asyncio
import subprocess
import sys
from contextvars import ContextVar

import pytest

import dida
from dida.testing import local_client, run_chain
from dida.worker.runner.policy import Hooks, operator_of
from tests.support.apps import write
from tools.harness.nodes import environment

tenant = ContextVar("tenant", default="")


@pytest.fixture
def wrapped(monkeypatch):
    """Returns the operator that it is given, which then runs inside the given middleware."""

    def wrap(operator, *chain):
        hooks = Hooks(tuple(dida.middleware(each).__dida_middleware__ for each in chain))
        monkeypatch.setattr("dida.testing.chains.operator_for", lambda target, folder: operator_of(target, 30, hooks))
        return operator

    return wrap


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("problem", [None, dida.Stop("early"), ValueError("no")])
def test_both_kinds_wrap_each_attempt_of_both_kinds_of_step(wrapped, asynchronous, problem):
    log = []

    def outer(ctx):
        log.append(f"{ctx.operator} {ctx.attempt}")
        try:
            yield
        except Exception as caught:  # noqa: BLE001 - swallowing it must not help
            log.append(repr(caught))
        else:
            log.append("ok")

    async def inner():
        token = tenant.set("acme")
        try:
            await asyncio.sleep(0)
            yield
        finally:
            tenant.reset(token)
            log.append("inner")

    def work() -> str:
        if problem:
            raise problem
        return tenant.get()

    async def work_later() -> str:
        return work()

    kind = wrapped(dida.operator(work_later if asynchronous else work, name="work", retries=1), outer, inner)
    if isinstance(problem, ValueError):
        with pytest.raises(ValueError, match="no"):
            run_chain([kind])
        assert log == ["work 1", "inner", "ValueError('no')", "work 2", "inner", "ValueError('no')"]
    else:
        assert run_chain([kind]).output == ("early" if problem else "acme")
        assert log == ["work 1", "inner", "ok"]


def test_a_middleware_that_raises_fails_the_step(wrapped):
    def refuse():
        raise PermissionError("closed")
        yield

    with pytest.raises(PermissionError):
        run_chain([wrapped(dida.operator(name="never")(lambda: pytest.fail("it ran")), refuse)])


@pytest.mark.parametrize("function", [lambda: None, lambda a, b: (yield)])
def test_anything_but_a_generator_with_at_most_one_parameter_is_refused(function):
    with pytest.raises(TypeError):
        dida.middleware(function)


def test_a_plain_folder_with_middleware_is_refused(tmp_path):
    write(tmp_path, {"a.py": "import dida\n@dida.middleware\ndef each(): yield\n@dida.operator\ndef job(): ..."})
    with pytest.raises(dida.DidaError, match=r"needs \[app\]"):
        local_client(str(tmp_path)).call("job")


PROJECT = {
    "dida.toml": '[app]\nmodules = ["shop.tasks"]\nsetup = "shop.boot:setup"\nenv-file = ".env"',
    ".env": "TENANT=acme",
    "src/shop/boot.py": "calls = []\ndef setup(): calls.append('setup')",
    "src/shop/hooks.py": """
        import os, dida
        from .boot import calls
        @dida.middleware
        def each():
            calls.append(os.environ["TENANT"])
            yield
    """,
    "src/shop/tasks.py": """
        import dida
        from . import hooks
        @dida.operator
        def name() -> str: return __name__
        @dida.flow
        async def direct(flow): name()
    """,
    "tests/test_shop.py": """
        import dida, pytest
        from shop import boot, tasks

        @dida.operator
        def name() -> str: return "a test's own"

        def test_it(dida_client):
            assert dida_client.call("name") == dida_client.call(tasks.name) == "shop.tasks"
            assert boot.calls == ["setup", "acme", "acme"]
            assert {each.operator for each in dida_client.operators()} == {"name", "direct"}

        def test_flow(dida_client):
            with pytest.raises(dida.RunFailed, match="directly"):
                dida_client.call(tasks.direct)
            assert boot.calls.count("setup") == 1
    """,
}


@pytest.mark.release
@pytest.mark.system
def test_the_fixture_follows_the_app(tmp_path):
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=write(tmp_path, PROJECT), env=environment(), capture_output=True, text=True)
    assert "2 passed" in done.stdout, done.stdout + done.stderr
