"""Local tests see a project as its running system does."""

import pytest

import dida
from dida.scheduler.ledger.rates import SPACING
from dida.testing import every_crash, local_client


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
        assert d.call(queued) == pytest.approx(60 * SPACING, abs=0.1)
        assert d.state.get("n") == 2


@pytest.mark.parametrize(("target", "expected"), [(count, "41"), (queued, "42")])
def test_every_crash_takes_declared_queues_and_typed_records(target, expected):
    assert {run.storage.values["n"] for run in every_crash(target, records={"n": 40})} == {expected}
