"""Users that watch records, while others write, delete and commit them."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

from twisted.internet.defer import Deferred, gatherResults

from dida.base.records import Change
from dida.base.versions import Version
from dida.client.awaited import Client
from dida.storage.replication.clients import watch_replies
from dida.storage.replication.records import changes
from tools.sweeps.whole_system.trial import PASSING, Trial
from tools.sweeps.whole_system.users.registry import user

WATCHERS = 6
"""With one group. With several they ask more often, so there are fewer."""
PREFIX = "watched/"
PLAIN_KEYS = [f"{PREFIX}plain{number}" for number in range(4)]
BURST = 12
"""More writes of one key than the storage keeps versions."""
LONGEST_SILENCE = 12.0
STALLS = {"cut-off-clients", "stall-storage", "no-majority"}
"""The faults during which no node can serve."""
SILENCES = {*STALLS, "clients-lose-leader", "unplug-node", "partition"}
"""The faults that may also keep the writer waiting for long, and so make a watch seem silent."""
SLOW_BYTES_PER_SECOND = 2000


class Watcher:
    """One watch of a key or a prefix, with a check for each sentence of the rule."""

    def __init__(self, trial: Trial, key: str, pause: float) -> None:
        self.key = key
        self.pause = pause
        """The most seconds that it takes for a change."""
        self.latest: dict[str, Change] = {}
        self.seen: set[tuple[str, Version]] = set()
        self.heard_at: list[float] = []
        self.gap_times: list[float] = []
        self._trial = trial
        self._may_go_back: set[str] = set()
        """The keys that have not been reported since the last gap."""

    def matches(self, key: str) -> bool:
        return key == self.key or self.key.endswith("*")

    def on_gap(self, reason: str) -> None:
        self.gap_times.append(self._trial.now)
        self._may_go_back = set(self.latest)

    async def start(self, d: Client) -> None:
        found = await self._trial.insist(lambda: d.storage.watch(self.key, on_gap=self.on_gap))

        async def follow() -> None:
            async for change in found:
                self._take(change)
                await self._trial.sleep(self._trial.rng.random() * self.pause)

        Deferred.fromCoroutine(follow()).addErrback(lambda failure: self._trial.wrong("a watch never ends", failure))

    def _take(self, change: Change) -> None:
        last = self.latest.get(change.key)
        is_rising = last is None or change.version > last.version or change.key in self._may_go_back
        self._trial.check(is_rising, "a watch reports rising versions", f"{change} after {last}")
        self._trial.check(change != last, "a watch repeats no record that it has reported", change)
        if last is None or change != Change(change.key, None, last.version):  # an inferred deletion has no own version
            self._may_go_back.discard(change.key)
        self.latest[change.key] = change
        self.seen.add((change.key, change.version))
        self.heard_at.append(self._trial.now)

    def check_end(self, values: dict[str, str]) -> None:
        told = {key: change.value for key, change in self.latest.items() if change.value is not None}
        wanted = {key: value for key, value in values.items() if self.matches(key)}
        self._trial.check(told == wanted, "a watch ends on the truth", f"{self.key}: {told} for {wanted}")

    def check_commit(self, key: str, version: Version, began: float, ended: float) -> None:
        has_gap = any(time > began for time in self.gap_times)
        self._trial.check((key, version) in self.seen or has_gap, "a watch reports each commit or a gap", key)
        if not self.pause and STALLS.isdisjoint(self._trial.kinds):
            is_prompt = any(began < time < ended + LONGEST_SILENCE for time in (*self.heard_at, *self.gap_times))
            self._trial.check(is_prompt, "a watch leaves a node that cannot serve", f"{key} at {ended:.1f}")


async def write_and_delete(trial: Trial, d: Client) -> None:
    """Change records with plain writes, which those of another client may overtake."""
    for number in count():
        if not await trial.going_on(0.5):
            return
        key = trial.rng.choice(PLAIN_KEYS)
        with suppress(*PASSING):
            for _ in range(trial.rng.choice((1, 1, 1, BURST))):
                await d.storage.write(key, f"{number} {trial.now}")
            if trial.rng.random() < 0.3:
                await d.storage.delete(trial.rng.choice(PLAIN_KEYS))


@user("write", "commit")
async def watches(trial: Trial, d: Client) -> None:
    """A watch reports rising versions, ends on the truth, tells of its gaps, and leaves a node that cannot serve."""
    pair = trial.keys_of_one_group(f"{PREFIX}pair", 2)
    watchers = []
    for number in range(WATCHERS // trial.groups):
        key = trial.rng.choice((f"{PREFIX}*", f"{PREFIX}*", PLAIN_KEYS[0], pair[0]))
        watchers.append(Watcher(trial, key, trial.rng.choice((0, 0, 0.1, 1))))
        await watchers[-1].start(await trial.connect(f"watcher{number}"))
    trial.calls["watchers"] += len(watchers)

    writers = [await trial.connect(f"writer{number}", first) for number, first in enumerate(trial.storage[:2])]
    writing = gatherResults([Deferred.fromCoroutine(write_and_delete(trial, each)) for each in writers])
    commits = []
    while await trial.going_on(1):
        began = trial.now
        with suppress(*PASSING):
            versions = (await trial.attempt(d.storage.commit({}, dict.fromkeys(pair, str(began))))).versions
            commits += [(key, versions[key], began, trial.now) for key in pair]
    await writing

    await trial.settle()
    while any(watcher.heard_at and watcher.heard_at[-1] > trial.now - LONGEST_SILENCE for watcher in watchers):
        await trial.sleep(1)
    page = await trial.insist(partial(d.storage.records, prefix=PREFIX))
    for watcher in watchers:
        watcher.check_end({key: value for key, ((_, value), *_) in page.records.items()})
        for key, version, began, ended in commits:
            if watcher.matches(key):
                watcher.check_commit(key, version, began, ended)


@user("commit")
async def watches_slowly(trial: Trial, d: Client) -> None:
    """A watch whose link is slower than the writes keeps reporting, and ends on the truth."""
    watch_replies.MAX_REPLY_ITEMS, changes.MAX_BUFFERED_CHANGES = 20, 200  # so that a few writes are enough
    watcher = Watcher(trial, "jobs/*", 0)
    await watcher.start(await trial.connect("slow-watcher"))
    trial.bytes_per_second["@slow-watcher"] = SLOW_BYTES_PER_SECOND

    unused = trial.keys_of_one_group("jobs/", 3000)
    trial.rng.shuffle(unused)
    batches: list[list[str]] = []
    longest = 0.0
    while await trial.going_on(0.3):
        batches.append([unused.pop() for _ in range(10)])
        writes = dict.fromkeys(batches[-1], "x" * 100) | dict.fromkeys(batches.pop(0) if len(batches) > 8 else ())
        with suppress(*PASSING):
            await d.storage.commit({}, writes)
            longest = max(longest, trial.now - max(watcher.heard_at[-1:], default=trial.now))
    if SILENCES.isdisjoint(trial.kinds):
        trial.check(longest < 2 * LONGEST_SILENCE, "a slow watch keeps reporting", f"it was silent for {longest:.0f} s")

    await trial.settle()
    await trial.sleep(60)
    page = await trial.insist(partial(d.storage.records, prefix="jobs/"))
    watcher.check_end({key: value for key, ((_, value), *_) in page.records.items()})
