"""What the tests of the client share."""

import pytest

from dida.base.addresses import Address
from dida.client.connections.sync_driver import Driver
from dida.client.sending import shared
from dida.errors import UNAVAILABLE, Unreachable
from dida.protocols.wire.messages import Error, Ok, Status, System
from dida.protocols.wire.runs import Run

SCHEDULER, PCS = "localhost:2", "localhost:3"
RUN = Run("in", ("a",), durable=True, id="key")


class Machine:
    """Its scheduler is away until `back`, and then loads its ledger until `leads`."""

    def __init__(self):
        self.now, self.back, self.leads, self.planned_until = 0.0, 0.0, 0.0, 0.0
        self.rows = lambda: int(self.now)
        self.refusal = Unreachable("refused")
        self.questions = 0

    def answer(self, step):
        if step.address == Address.parse(PCS):
            if isinstance(step.request, Status):
                self.questions += 1
                return Ok(object={"replacing": ["sc1"]} if self.now < self.planned_until else {})
        elif self.now < self.back:
            raise self.refusal
        if isinstance(step.request, System):
            pcs = [{"id": "pcs", "url": PCS}] if step.address == Address.parse(PCS) else []
            return Ok(object={"schedulers": [{"id": "sc1", "url": SCHEDULER}], "pcs": pcs})
        if self.now < self.leads:
            self.now += 0.9 * step.request.deadline
            return Error(UNAVAILABLE, ("loading",), {"loading": {"rows": self.rows(), "slices": 0}})
        return Ok(("r1",), {"durable": True})


@pytest.fixture
def machine(monkeypatch, tmp_path):
    machine = Machine()

    async def ask(self, step):
        return machine.answer(step)

    async def pause(self, seconds):
        machine.now += seconds

    monkeypatch.setattr(Driver, "ask", ask)
    monkeypatch.setattr(Driver, "pause", pause)
    monkeypatch.setattr(shared, "monotonic", lambda: machine.now)
    monkeypatch.chdir(tmp_path)
    yield machine
    shared.close_all()
