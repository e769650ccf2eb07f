"""What the tests of tasks and workflows share."""

from contextlib import contextmanager

from dida.scheduler.ledger.store.rows import Format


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
    ledger.environment.scheduler_format = 8
    d.resume_queue("default")
    assert ledger.table[Format]["ledger"].number == 8
