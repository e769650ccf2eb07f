"""The rules by which due work must get its turn.

A run is *ready* while it is due, its own limits permit a start, and a worker that may execute it has a free thread or
process. The checker decides that from what the workers see, and asks the scheduler only to name a cause.

- **No idle capacity:** a run's time ready, less its time not ready, never exceeds `MAX_IDLE_SECONDS` in one wait.
- **No starvation:** a run *loses a turn* when it is ready just before another's start, and not just after. In one wait,
  it loses to any one queue, or key of a fair queue, at most `MAX_LOST_TURNS_PER_RUN` turns for each run there is.
- **Rates hold:** no `BURST` steps reach the workers in half of the time that their rate demands.
- **A retry waits** for a better worker only while some worker is suspect, and never under a deadline.
- **No overlap:** no more bodies execute at once than `concurrency`, `per_key` or a unique key allow. The body of an
  attempt that was cancelled or has timed out counts until it returns.
- **Holds hold:** no step is sent to a worker while a run holds its queue. Afterwards, the other rules apply again.
"""

from collections import Counter, defaultdict, deque
from contextlib import contextmanager
from math import inf

from tools.sweeps.fairness.workloads import TASK_RATE, place_of

MAX_IDLE_SECONDS = 2.0
MAX_LOST_TURNS_PER_RUN = 6
"""A step's first start, three repeats in its place, and some repeats that those starts bring forward."""
FREE_BACKOFFS = 4
"""During this many short backoffs, a step counts as executing. Under a `concurrency`, it does so during all."""
BURST = 4
FAILOVER_SECONDS = 3.5
"""How long a failover may pause the starts."""
SUSPECT_RUNS, RECENT_SUCCESS_SECONDS = 5, 30.0
REACTION_SECONDS = 0.5
"""How long the scheduler may take to notice that a worker is no longer suspect."""
KNOWN = {
    "starved by hook",
    "idle: it waits in a busy worker",
    "idle: steps that wait in a busy worker hold its queue's slots",
    "idle: a step that waits in a busy worker after a backoff holds the pool's place",
    "idle: threads and processes share its queue's slots",
    "idle: a step that waits for a process holds its key's rate",
}
"""What the design accepts: hooks have a higher priority, a step stays where it is sent, and slots count threads.

Short backoffs also keep their slot in a queue with a `concurrency`.
"""
WAITING_RETRY = ("it waits for a better worker", "a retry that waits for a better worker holds its place")


def unexpected(findings):
    return [finding for finding in findings if finding not in KNOWN]


def _is_woken(task):
    """Return True if a task has waited for a record. Its next start is no retry, and need not count towards a rate."""
    return task.kind == "Wait" and bool(task.starts)


class Checker:
    def __init__(self, world):
        self.findings = {}
        """Each kind of finding, with the first run that has suffered it."""
        self._world, self._workload = world, world.workload
        self._idle, self._causes = defaultdict(float), defaultdict(Counter)
        self._lost = defaultdict(lambda: defaultdict(Counter))
        self._last_start = defaultdict(lambda: -inf)
        self._bodies = []
        """The task of each body that is executing."""
        self._last_started = {}
        """By queue."""
        self._arrivals = defaultdict(lambda: deque(maxlen=BURST))
        self._failed_over_at = -inf
        self._holds = defaultdict(list)
        """When each hold begins and ends, by queue."""
        self._failed_in_a_row = defaultdict(set)
        """By operator and worker."""
        self._succeeded_at = defaultdict(lambda: -inf)
        self._suspected_at = defaultdict(lambda: -inf)
        """When some worker was last suspect, by operator."""

    # --- what the workers see -------------------------------------------------------------------

    def on_failover(self):
        self._failed_over_at = self._world.now()
        self._lost.clear()  # the order of the repeats is not stored

    def on_flow_start(self):
        self._last_start["default",] = self._world.now()  # a workflow uses the rate of its queue too

    def on_hold(self, queue, seconds):
        self._holds[queue].append((self._world.now(), self._world.now() + seconds))

    def on_launch(self, task):
        now = self._world.now()
        is_held = any(began + REACTION_SECONDS < now < end for began, end in self._holds[task.queue])
        if is_held and not _is_woken(task) and now > self._failed_over_at + FAILOVER_SECONDS:
            self.findings.setdefault("a held queue starts a run", task)

    def on_arrival(self, task):
        if _is_woken(task):
            return
        for rate, interval in self._rates(task):
            times = self._arrivals[rate]
            times.append(self._world.now())
            if len(times) == BURST and times[-1] - times[0] < (BURST - 1) * interval / 2:
                self.findings.setdefault("a rate is exceeded", task)

    @contextmanager
    def starting(self, task):
        # A step's delay on its way to the worker varies, so a start can show that its rates were open a little early.
        open_rates = [] if _is_woken(task) else [rate for rate, _ in self._rates(task)]
        ready = [other for other in self._workload.tasks if other is not task and self._is_ready(other, open_rates)]
        yield
        for counts in (self._idle, self._causes, self._lost):
            counts.pop(task, None)
        for rate, _ in self._rates(task):
            self._last_start[rate] = self._world.now()
        for other in ready:
            if not self._is_ready(other):
                self._lose_turn(other, task)
        self._last_started[task.queue] = task

    def on_body_start(self, task):
        limits = self._workload.limits[task.queue]
        own = [each for each in self._bodies if each.queue == task.queue]
        if len(own) >= limits.get("concurrency", inf):
            self.findings.setdefault("bodies overlap under a concurrency", task)
        if task.key and sum(each.key == task.key for each in own) >= limits.get("per_key", inf):
            self.findings.setdefault("bodies overlap under a queue key", task)
        if task.unique and any(each.unique == task.unique for each in self._bodies):
            self.findings.setdefault("bodies overlap under a unique key", task)
        self._bodies.append(task)

    def on_body_end(self, task):
        self._bodies.remove(task)

    def on_outcome(self, task, worker, has_failed):
        self._note_suspects(task.operator)
        if has_failed:
            self._failed_in_a_row[task.operator, worker].add(task.run)
        else:
            self._failed_in_a_row[task.operator, worker].clear()
            self._succeeded_at[task.operator, worker] = self._world.now()

    # --- who is ready ---------------------------------------------------------------------------

    def _rates(self, task):
        limits = self._workload.limits[task.queue]
        rates = {
            (task.queue,): limits.get("rate"),
            (task.queue, task.key): task.key and limits.get("per_key_rate"),
            "rated": task.operator == "rated" and TASK_RATE,
        }
        return [(name, 1 / rate) for name, rate in rates.items() if rate]

    def _is_ready(self, task, open_rates=()):
        world = self._world
        if task.due > world.now() or world.now() < self._failed_over_at + FAILOVER_SECONDS:
            return False
        if any(world.now() < end for _, end in self._holds[task.queue]):
            return False
        for rate, interval in self._rates(task):
            if rate not in open_rates and world.now() < self._last_start[rate] + interval:
                return False

        limits = self._workload.limits[task.queue]
        others = [other for other in self._workload.tasks if other is not task]
        own = [other for other in others if other.queue == task.queue]
        if limits.get("per_key") and any(each.key == task.key and self._holds_key(each) for each in own):
            return False
        if task.unique and any(each.unique == task.unique and self._holds_key(each) for each in own):
            return False
        last = self._last_started.get(task.queue, task)
        if limits.get("concurrency") == 1 and last is not task and last.due <= world.now():  # it keeps its order
            return False
        holders = list(filter(self._holds_slot, own))
        if len(holders) >= limits.get("concurrency", inf):
            return False

        workers = [each for each in world.workers.reachable if each != "w3" or task.queue == "other"]
        is_beside_async = any(each.operator == "async" for each in (task, *holders))
        if is_beside_async and len(holders) >= limits.get("concurrency", len(workers) * self._workload.threads):
            return False
        if task.operator == "labelled":
            workers = ["w2"]
        sleepers = [each for each in others if each.where in ("sleeping", "lingering") and self._holds_slot(each)]
        kind = place_of(task)
        return sum(world.size(kind) - world.busy[worker, kind] for worker in workers) > len(sleepers)

    def _holds_key(self, task):
        jobs = self._world.ledger.jobs
        return jobs.all.get(task.run) in jobs.backlogs[task.queue].started or task.due <= self._world.now()

    def _holds_slot(self, task):
        if task.where != "sleeping":
            return task.where in ("executing", "lingering")
        return task.failures <= FREE_BACKOFFS or "concurrency" in self._workload.limits[task.queue]

    # --- the rules ------------------------------------------------------------------------------

    def _lose_turn(self, task, winner):
        limits = self._workload.limits[winner.queue]
        is_overbooked = any(each.where == "in a worker" for each in self._workload.tasks if each.queue == task.queue)
        if is_overbooked or (winner.has_kept_slot and "concurrency" in limits):  # see `KNOWN`
            return
        lost = self._lost[task][winner.queue, limits.get("fair") and winner.key]
        lost[winner.kind] += 1
        if lost.total() > MAX_LOST_TURNS_PER_RUN * len(self._workload.tasks):
            self.findings.setdefault(f"starved by {lost.most_common(1)[0][0]}", task)

    def check_idle(self, seconds):
        waiting = self._waiting_retries()
        for task in self._workload.tasks:
            cause = self._cause_of_idling(task, waiting) if self._is_ready(task) else ""
            if not cause or (cause in WAITING_RETRY and all(map(self._has_suspect, waiting))):
                self._idle[task] = max(0.0, self._idle[task] - seconds)
                if not self._idle[task]:
                    self._causes.pop(task, None)
                continue
            self._idle[task] += seconds
            self._causes[task][cause] += 1
            if self._idle[task] > MAX_IDLE_SECONDS:
                self.findings.setdefault(f"idle: {self._causes[task].most_common(1)[0][0]}", task)

    def _waiting_retries(self):
        runs = {run.durable_step.run for run in self._world.executions.of_jobs.values() if run.awaits_better_worker}
        waiting = [task for task in self._workload.tasks if task.run in runs and not task.where]
        for task in waiting:
            if task.deadline:
                self.findings.setdefault("a retry waits under a deadline", task)
        return waiting

    def _note_suspects(self, operator):
        workers, now = self._world.workers.reachable, self._world.now()
        for worker in workers:
            success = max(self._succeeded_at[operator, other] for other in workers if other != worker)
            if len(self._failed_in_a_row[operator, worker]) >= SUSPECT_RUNS and now < success + RECENT_SUCCESS_SECONDS:
                self._suspected_at[operator] = now

    def _has_suspect(self, task):
        self._note_suspects(task.operator)
        return self._world.now() < self._suspected_at[task.operator] + REACTION_SECONDS

    def _cause_of_idling(self, task, waiting):
        others = [each for each in self._workload.tasks if each is not task]
        own = [each for each in others if each.queue == task.queue]
        if task.where == "in a worker":
            return "it waits in a busy worker"
        if waiting:
            return WAITING_RETRY[task not in waiting]
        if any(each.where == "sleeping" and not self._holds_slot(each) for each in others):
            return "steps in short backoffs hold its place"
        if any(each.where == "in a worker" for each in own):
            return "steps that wait in a busy worker hold its queue's slots"
        if task.operator == "pool" and self._is_pool_held_after_backoff():
            return "a step that waits in a busy worker after a backoff holds the pool's place"
        backlog = self._world.ledger.jobs.backlogs[task.queue]
        if backlog.is_full and any((each.operator == "pool") != (task.operator == "pool") for each in own):
            return "threads and processes share its queue's slots"
        if self._is_key_rate_held(task, own):
            return "a step that waits for a process holds its key's rate"
        if self._world.executions.pools.waiting:
            return "steps that wait for a process hold its place"
        return "unknown"

    def _is_key_rate_held(self, task, own):
        if not (task.key and self._workload.limits[task.queue].get("per_key_rate")):
            return False
        inputs = {run.input for run in self._world.executions.pools.waiting}
        return any(each.key == task.key and each.name in inputs for each in own)

    def _is_pool_held_after_backoff(self):
        """Return True if the pools are full, and count a waiting step that has kept its slot under a `concurrency`."""
        workload = self._workload
        holders = [each for each in workload.tasks if each.operator == "pool" and each.where not in ("", "ended")]
        woken = [each for each in holders if each.where == "in a worker" and each.has_kept_slot]
        is_full = len(holders) >= len(self._world.workers.reachable) * workload.processes
        return is_full and any("concurrency" in workload.limits[each.queue] for each in woken)
