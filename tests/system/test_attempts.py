"""A step's attempts and generated defaults survive the loss of its worker, and a restart of everything."""

import pytest

from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system

CODE = """
import os, time, uuid
from dataclasses import dataclass, field
import dida

@dataclass
class Payment:
    id: str = field(default_factory=lambda: uuid.uuid4().hex)

@dida.operator(retries=2, backoff=0, timeout=200)
def flaky(ctx, payment: Payment) -> None:
    while ctx.attempt == 3 and not os.path.exists("restarted"):
        time.sleep(0.01)
    with open("attempts", "a") as file:
        print(ctx.attempt, payment.id, file=file)
    raise ConnectionError
"""


@pytest.mark.parametrize("victims", ["w1", "sc1 w1 s1"])
@pytest.mark.parametrize("durable", [False, True])
def test_attempts_are_counted_on(tmp_path, durable, victims):
    (tmp_path / "operators").mkdir()
    (tmp_path / "operators/app.py").write_text(CODE)
    with DurableSystem(tmp_path, "s1 w1 sc1") as system, system.connect() as d:
        run = d.options(durable=durable).run({}, ["flaky"])
        until("two attempts have failed", lambda: run.status().get("current", {}).get("attempt") == 3)
        d.set_queue("default")  # its reply follows a commit
        if "sc1" in victims:
            system.nodes["sc1"].end()
        for id in victims.split():
            system.nodes[id].kill()
        (tmp_path / "restarted").touch()
        system.start(*victims.split())
        assert run.outcome(60).reason.endswith("(tried 3 times)")
    attempts, ids = zip(*map(str.split, (tmp_path / "attempts").read_text().splitlines()), strict=True)
    assert (attempts, len(set(ids))) == (("1", "2", "3"), 1)
