"""An application, and a load on it, for a cluster of machines."""

import subprocess
import sys

from tools.harness.nodes import until

APP = """
import dida

@dida.operator(atomic=True)
def pay(ctx: dida.Context, number: int) -> int:
    ctx.state.update("left", int, lambda n: n - 1, default=0)
    return ctx.state.update(f"paid/{number}", int, lambda n: n + 1, default=0)

@dida.flow
async def order(flow: dida.Flow, number: int) -> int:
    await flow.sleep(0.1)
    return await flow.call(pay, number)
"""
LOAD = """
import itertools, os, sys, time
import dida

def count(tx):
    for key in ("a", "b"):
        tx.update(key, int, lambda n: n + 1, default=0)
    return tx.get("a", int)

with dida.connect(deadline=60) as d:
    runs, highest, start = {}, 0, int(time.time() * 10)
    left = d.state.get("left", int, default=0)
    for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count(start)):
        try:
            runs[number] = d.options(durable=True).submit("order", number).id
            print("submitted", flush=True)
            seen = d.storage.transact(count)
            assert seen > highest, f"the transaction that wrote {highest} is lost"
            highest = seen
        except dida.DidaError as problem:
            print("error", problem, flush=True)
        time.sleep(0.2)
    for number, run in runs.items():
        assert d.find(run).result(timeout=120).output == "1", number
        assert d.state.get(f"paid/{number}", int) == 1
    paid = sum(d.state.get(f"paid/{each}", int, default=0) for each in range(start, max(runs) + 100))
    assert d.state.get("left", int) == left - paid
    assert d.state.get("a", int) == d.state.get("b", int) >= highest
"""


class Load:
    """A client on the laptop that submits flows and transactions, and checks them all at the end."""

    def __init__(self, laptop):
        self.laptop, self.log = laptop, laptop.root / "load.log"

    def __enter__(self):
        (self.laptop.home / "load.py").write_text(LOAD)
        with self.log.open("w") as output:
            program = ["sh", "-c", 'cd ~ && exec "$@"', "sh", sys.executable, "load.py"]
            self.process = self.laptop.popen(program, stdout=output, stderr=subprocess.STDOUT)
        self.goes_on()
        return self

    def goes_on(self):
        before = self.log.read_text().count("submitted")
        until("more flows are submitted", lambda: self.log.read_text().count("submitted") > before + 5, 90)

    @property
    def errors(self):
        return [line for line in self.log.read_text().splitlines() if line != "submitted"]

    def __exit__(self, kind, *rest):
        with self.process:
            (self.laptop.home / "stop").touch()
            if kind is not None:
                self.process.kill()
            status = self.process.wait(180)
        (self.laptop.home / "stop").unlink()
        print(f"{self.log.read_text().count('submitted')} flows, errors: {self.errors}")  # noqa: T201
        assert kind is not None or status == 0, self.errors
