"""An exhaustive model of atomic steps that run ahead, whose writes share a commit with their flow's history.

It shows that a commit that is all or nothing is enough: the
leader answers a refusal by sending the batch again without the stale steps, which become ordinary children.

One flow updates x and then y, a second flow updates x, and the first batch also has a row that belongs to neither. A
client writes, deletes or locks a key twice. Any commit may lose its reply, or be repeated while its first copy is still
under way, and a new leader may take over at any moment.

The model imports nothing from the product. A commit is one step, and so is an ordinary child with its outcome:
test_commit_model.py and test_ledger_model.py have their insides.
"""

from typing import NamedTuple

import pytest

from tests.models.explorer import explore

pytestmark = pytest.mark.release

KEYS = {"first": "x", "second": "y", "rival": "x"}
"""The key that each step reads and writes."""
PREDECESSORS = {"second": "first"}

DEPOSED = "a leader steps down without a successor"
LOST_UPDATE = "an update is lost"
OUT_OF_ORDER = "a step is applied without its predecessor"
TWICE = "a step is applied twice"
UNCOMMITTED = "a result leaves without its commit"

RULES = {
    "a batch checks what its steps have read": LOST_UPDATE,
    "steps of two flows on one key never share a batch": LOST_UPDATE,
    "a staged batch has no atomic steps": LOST_UPDATE,
    "a batch replaces the leader row by version": TWICE,
    "a result leaves after its commit": UNCOMMITTED,
    "the ended runs of the steps are in their batch": "a step has no run",
    "a stale step takes its successors with it": OUT_OF_ORDER,
    "that includes a successor that an earlier refusal made a child": OUT_OF_ORDER,
    "the rest of a refused batch is sent again": "a row is lost",
    "a stale step becomes a child": "the leader retries without bound",
    "that child starts after a later commit": TWICE,
    "a refusal that leaves the leader row unchanged deposes nobody": DEPOSED,
    "the leader row shows whether a repeated commit went through": DEPOSED,
    "each attempt writes a different leader row": UNCOMMITTED,
    "a refused attempt is remembered until the leader row changes": DEPOSED,
    "a batch is refused rather than queued behind a user's key": "a locked key delays the heartbeat",
}
"""Each with a promise that is broken without it."""


class Step(NamedTuple):
    name: str
    read: int | None
    """The version of its key; None if that was absent."""


class Batch(NamedTuple):
    mark: int
    """The leader row that it writes, which is the number of the attempt."""
    steps: frozenset
    children: frozenset
    other: bool
    """It has the row that belongs to neither flow."""


class Store(NamedTuple):
    mark: int = 0
    """The leader row; 0 while it has the version that the leader knows."""
    history: frozenset = frozenset()
    children: frozenset = frozenset()
    other: bool = False
    records: frozenset = frozenset()
    """Pairs of a key and its version, which is negative while the key is deleted."""
    runs: frozenset = frozenset()
    """The steps in the history that are stored as ended runs."""
    applied: tuple = ()
    staged: frozenset = frozenset()
    locked: str = ""
    overwritten: bool = False

    def read(self, key):
        version = dict(self.records).get(key, 0)
        return version if version > 0 else None

    def put(self, key, delete=False):
        records = dict(self.records)
        version = abs(records.get(key, 0))
        return self._replace(records=frozenset((records | {key: -version if delete else version + 1}).items()))

    def apply(self, steps):
        store = self
        for name, read in sorted(steps, key=lambda step: step.name):
            overwritten = store.overwritten or store.read(KEYS[name]) != read
            store = store.put(KEYS[name])._replace(
                applied=tuple(sorted((*store.applied, name))), overwritten=overwritten
            )
        return store


class Leader(NamedTuple):
    history: frozenset = frozenset()
    children: frozenset = frozenset()
    """These two are what it believes to be committed."""
    ahead: frozenset = frozenset()
    demoted: frozenset = frozenset()
    other: bool = True
    """These three await a commit: steps that have run, steps that become children, and the other row."""
    batch: Batch | None = None
    stale: frozenset | None = None
    """The keys that the refusal of the batch has named."""
    refused: tuple = ()
    """Its earlier attempts to replace this version of the leader row."""


class State(NamedTuple):
    leader: Leader = Leader()
    store: Store = Store()
    stragglers: frozenset = frozenset()
    """Copies of batches that nobody waits for. One that lands at once is a commit whose reply is lost."""
    finished: frozenset = frozenset()
    """The ordinary children that have ended."""
    interferences: int = 0
    deposed: bool = False

    def led(self, **changes):
        return self._replace(leader=self.leader._replace(**changes))


def names(steps):
    return frozenset(step.name for step in steps)


class Model:
    def __init__(self, without=None):
        self.rule = {rule: rule != without for rule in RULES}

    def steps(self, state):
        """Yield what must happen. A client may keep its lock for as long as it likes."""
        leader = state.leader
        yield from self.run_ahead(state)
        yield from self.run_children(state)
        if leader.stale is not None:
            yield self.resolve(state)
        elif leader.batch:
            if answer := self.commit(state.store, leader.batch):
                store, stale = answer
                yield self.saved(state._replace(store=store), leader.batch) if store else state.led(stale=stale)
        elif leader.ahead or leader.demoted or leader.other:
            yield state.led(batch=self.flush(leader))
        if state.store.staged:
            yield state._replace(store=state.store.apply(state.store.staged)._replace(staged=frozenset()))

    def faults(self, state):
        """Yield what may happen."""
        leader, store = state.leader, state.store
        if leader.batch and leader.stale is None and not state.stragglers:  # no reply comes, so it is repeated
            yield state._replace(stragglers=frozenset({leader.batch}))
        for batch in state.stragglers:
            if answer := self.commit(store, batch):
                yield state._replace(store=answer[0] or store, stragglers=state.stragglers - {batch})
        successor = Leader(store.history, store.children, other=not store.other)
        yield self.caught_up(state._replace(leader=successor))
        if store.locked:
            yield state._replace(store=store._replace(locked=""))
        elif state.interferences < 2:
            for key in set(KEYS.values()):
                for changed in (store.put(key, delete=store.read(key) is not None), store._replace(locked=key)):
                    yield state._replace(store=changed, interferences=state.interferences + 1)

    def run_ahead(self, state):
        """A body reads its key and returns its check and write. It waits for no commit."""
        leader = state.leader
        reached = leader.history | state.finished | names(leader.ahead)
        for name in KEYS.keys() - reached - leader.children - leader.demoted:
            if name not in PREDECESSORS or PREDECESSORS[name] in reached:
                yield state.led(ahead=leader.ahead | {Step(name, state.store.read(KEYS[name]))})

    def run_children(self, state):
        leader, store = state.leader, state.store
        early = frozenset() if self.rule["that child starts after a later commit"] else leader.demoted
        for name in (leader.children | early) - state.finished:
            if KEYS[name] != store.locked:
                applied = store.apply({Step(name, store.read(KEYS[name]))})
                yield state._replace(store=applied, finished=state.finished | {name})

    def flush(self, leader):
        """Of two steps on one key, the rival waits for the next batch, where it is stale if the other has committed."""
        steps = leader.ahead
        if "first" in names(steps) and self.rule["steps of two flows on one key never share a batch"]:
            steps = frozenset(step for step in steps if step.name != "rival")
        attempt = len(leader.refused) if self.rule["each attempt writes a different leader row"] else 0
        return Batch(1 + attempt, steps, leader.demoted, leader.other)

    def commit(self, store, batch):
        """Apply all of a batch or nothing. Return the new store or the keys in its way, or None while it is queued."""
        stale = {store.locked} & {KEYS[name] for name in names(batch.steps)}
        if stale and not self.rule["a batch is refused rather than queued behind a user's key"]:
            return None
        if self.rule["a batch checks what its steps have read"]:
            stale |= {KEYS[name] for name, read in batch.steps if store.read(KEYS[name]) != read}
        if stale or (store.mark and self.rule["a batch replaces the leader row by version"]):
            return None, frozenset(stale)
        if self.rule["a staged batch has no atomic steps"]:
            store = store.apply(batch.steps)
        else:
            store = store._replace(staged=store.staged | batch.steps)
        history, children = store.history | names(batch.steps), store.children | batch.children
        store = store._replace(history=history, children=children, other=store.other or batch.other)
        if self.rule["the ended runs of the steps are in their batch"]:
            store = store._replace(runs=store.runs | names(batch.steps))
        return store._replace(mark=batch.mark), None

    def saved(self, state, batch):
        """Note that a batch is committed. If it is an earlier attempt, steps that were dropped count after all."""
        leader, done = state.leader, names(batch.steps)
        state = state._replace(store=state.store._replace(runs=state.store.runs | done))  # at the latest now
        ahead = frozenset(step for step in leader.ahead if step.name not in done)
        history, children = leader.history | done, leader.children | batch.children
        demoted, other = leader.demoted - done - children, leader.other and not batch.other
        return self.caught_up(state._replace(leader=Leader(history, children, ahead, demoted, other)))

    def caught_up(self, state):
        """The leader knows the new version of its row. All stragglers check an older one, so they will be refused."""
        stragglers = frozenset() if self.rule["a batch replaces the leader row by version"] else state.stragglers
        return state._replace(store=state.store._replace(mark=0), stragglers=stragglers)

    def resolve(self, state):
        """Read the leader row after a refusal."""
        leader, store = state.leader, state.store
        own = (leader.batch,) if self.rule["the leader row shows whether a repeated commit went through"] else ()
        if self.rule["a refused attempt is remembered until the leader row changes"]:
            own += leader.refused
        if batch := next((each for each in own if each.mark == store.mark), None):
            return self.saved(state, batch)
        if not store.mark and self.rule["a refusal that leaves the leader row unchanged deposes nobody"]:
            return self.drop_stale(state)
        return state._replace(deposed=True)

    def drop_stale(self, state):
        leader = state.leader
        dropped = stale = frozenset(name for name in names(leader.batch.steps) if KEYS[name] in leader.stale)
        successors = {name for name, predecessor in PREDECESSORS.items() if predecessor in stale}
        if self.rule["a stale step takes its successors with it"]:
            dropped, stale = stale | successors, stale - successors
        demoted = leader.demoted
        if self.rule["that includes a successor that an earlier refusal made a child"]:
            demoted -= successors
        return state.led(
            ahead=frozenset(step for step in leader.ahead if step.name not in dropped),
            demoted=demoted | stale if self.rule["a stale step becomes a child"] else demoted,
            other=leader.other and self.rule["the rest of a refused batch is sent again"],
            batch=None,
            stale=None,
            refused=(*leader.refused, leader.batch),
        )

    def violations(self, state):
        leader, store = state.leader, state.store
        released = leader.history | (
            frozenset() if self.rule["a result leaves after its commit"] else names(leader.ahead)
        )
        if not (released <= store.history and leader.children <= store.children):
            yield UNCOMMITTED
        if store.overwritten:
            yield LOST_UPDATE
        if len(set(store.applied)) < len(store.applied):
            yield TWICE
        if any(name in store.applied and before not in store.applied for name, before in PREDECESSORS.items()):
            yield OUT_OF_ORDER
        if len(leader.refused) > len(KEYS):
            yield "the leader retries without bound"
        if state.deposed:
            yield DEPOSED

    def breaks(self, *promises):
        """Return the first of these that is found in any reachable state, or None."""

        def among(judge):
            return lambda state: next((problem for problem in judge(state) if problem in promises), None)

        return explore(State(), self.steps, self.faults, among(self.violations), among(leftovers))


def leftovers(state):
    store = state.store
    if state.leader.batch:
        yield "a locked key delays the heartbeat"
    elif not store.other:
        yield "a row is lost"
    if store.history - store.runs:
        yield "a step has no run"
    if not store.locked and not set(store.applied) == store.history | state.finished == set(KEYS):
        yield "a flow never ends"


def test_the_rules_are_sufficient():
    """With a commit that is all or nothing, every step is applied once and in order, and the leader stays."""
    assert Model().breaks(*RULES.values(), "a flow never ends") is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_necessary(rule):
    """Without any one rule, some interleaving breaks the promise that the rule is there for."""
    assert Model(without=rule).breaks(RULES[rule])
