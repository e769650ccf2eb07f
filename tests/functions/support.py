"""What the tests of tasks and workflows share."""

from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

import dida
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.messages import Error
from dida.protocols.wire.runs import ListRuns
from dida.protocols.wire.sensitive import for_viewer
from dida.scheduler.core import figures
from dida.scheduler.core.ended import Ended
from dida.scheduler.executions.run_view import brief, result, still_running
from dida.scheduler.ledger.store.rows import Format
from dida.testing import local_client


@contextmanager
def accepted(d, is_old):
    """Hold the runs of a block back, and accept them under the old or the new format."""
    d.pause_queue("default")
    ledger = d.system.durable.ledger
    if is_old:
        ledger.environment.scheduler_format = 7
        ledger.table.put(Format("ledger", 7))
        ledger.jobs.format = 7
    yield
    ledger.environment.scheduler_format = LEDGER_FORMAT
    d.resume_queue("default")
    assert ledger.table[Format]["ledger"].number == LEDGER_FORMAT


class Patch(pydantic.BaseModel, frozen=True):
    price: int | None = None
    stock: int | None = pydantic.Field(None, alias="inStock")


@pytest.fixture
def new():
    with local_client() as client:
        yield client


MARKER = "hunter2"


@pytest.fixture
def d(dida_client):
    return dida_client


@dida.operator(sensitive=True)
def refuse(word: str = "") -> None:
    raise ValueError(f"wrong\n{word or MARKER}")


@dida.operator
def refund(word: str) -> None:
    raise KeyError(word)


def shown(d):
    """Return all that lists, trees, the archive and viewers get of all runs."""
    machine = d.system.durable.machine
    ended = Ended(machine)
    seen = [d.runs()]
    for run in [*machine.executions.newest_first(), *d.system.durable.ledger.jobs.all.values()]:
        view = machine.view_of(run)
        if ended.has(run):
            seen += [ended.entry(run), for_viewer(result(view, detail=True))]
        else:
            problem = still_running(view, True, 0.0)
            seen.append(for_viewer(Error(problem.code, problem.words, problem.object)))
        seen += [brief(view), view.durable and d.find(run.id).children()]
    scan = figures.failures(ended, ListRuns())
    try:
        while True:
            next(scan)
    except StopIteration as end:
        return repr([*seen, end.value])


@contextmanager
def accepted_under(d, format):
    """Hold the runs of a block back, and accept them under a ledger format."""
    d.pause_queue("default")
    ledger = d.system.durable.ledger
    ledger.environment.scheduler_format = ledger.jobs.format = format
    ledger.table.put(Format("ledger", format))
    yield
    ledger.environment.scheduler_format = LEDGER_FORMAT
    d.resume_queue("default")


@dataclass
class Order:
    cents: int

    def total(self):
        return self.cents


@dataclass
class Sale(Order):
    discount: int
    coupon: str = ""

    def total(self):
        return self.cents - self.discount


@dataclass
class Line:
    cents: int


def updated(d, stored, kind, change):
    d.state.set("key", stored)
    d.state.update("key", kind, change)
    return d.state.get("key", Any)
