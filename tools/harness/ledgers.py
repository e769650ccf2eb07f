"""A ledger on clocks that the test moves, stored in a dict."""

from dida.protocols.wire.records import Step
from dida.protocols.wire.runs import Run
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.store.effects import Launch, LedgerEnvironment
from dida.scheduler.ledger.store.table import Table


def store(records, writes):
    """Apply a batch."""
    records.update(writes)
    for key in [key for key, text in writes.items() if text is None]:
        del records[key]


class StoredLedger:
    def __init__(self, wall=1_000_000.0, room=1000, **limits):
        self.now, self.wall, self.room = 0.0, wall, room
        self.environment = LedgerEnvironment(lambda: self.now, lambda: self.wall, lambda: self.room, **limits)
        self.records, self.term, self.effects, self.has_led = {}, 0, [], False
        self.fail_over()

    def fail_over(self):
        """Lose all that is not committed."""
        self.term += 1
        if self.has_led:
            self.environment.clock.resume(self.environment.clock.stored())  # as from the leader row
        self.ledger = Ledger(Table(self.records), self.environment, self.term, {}, set())
        self.ledger.follow_cluster()
        store(self.records, self.ledger.table.flush()[0] if not self.records else {})
        self.jobs, self.answer = self.ledger.jobs, self.ledger.answer

    @property
    def work(self):
        """The stored records, apart from the one that marks the format."""
        return {key: text for key, text in self.records.items() if key != "Format/ledger"}

    def submit(self, input="in", operators=("a",), **options):
        return self.answer(Run(input, operators, durable=True, **options)).words[0]

    def finish(self, run, output="out"):
        self.jobs.on_step(self.jobs.all[run], Step("a", "w1", output, 1.0), False, True)

    def advance(self, seconds=0.0):
        """Move both clocks, and commit one batch. Return the runs of which it starts a step."""
        self.now += seconds
        self.wall += seconds
        self.idle, self.has_led = self.ledger.tick(), True
        writes, self.effects = self.ledger.table.flush()
        store(self.records, writes)
        return [each.job.id for each in self.effects if isinstance(each, Launch) and not each.inherited]
