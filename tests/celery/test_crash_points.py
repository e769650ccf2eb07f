"""A canvas ends as it does without a fault, after whichever call to DIDA or the result backend a task is killed."""

import subprocess
from collections import Counter
from contextlib import suppress
from itertools import count, product
from types import SimpleNamespace

import pytest
from celery import chord, group
from celery.result import GroupResult

from dida.celery import repeated_reports, transport
from dida.celery.sending import sent_once
from dida.celery.store import ResultStore
from dida.functions import decisions
from dida.functions.warnings import collector
from dida.testing.worker import _Died
from tests.celery.support.one_ending import open_shop
from tools.harness.nodes import free_port, until

redis = pytest.importorskip("redis")
pytestmark = pytest.mark.slow


class Killer:
    """Kills the attempt that makes a chosen call, just after it. That attempt's later calls have no effect."""

    def __init__(self, patches, number):
        self.left = number
        self._victim = None
        calls = [(decisions, "_record"), (transport, "submit"), (ResultStore, "_put"), (ResultStore, "_page")]
        for owner, name in [*calls, (redis.Redis, "execute_command"), (redis.client.Pipeline, "execute")]:
            patches.setattr(owner, name, self._watched(getattr(owner, name)))

    def _watched(self, function):
        def watched(*args, **kwargs):
            attempt = collector.get(None)
            if attempt is not None and attempt is self._victim:
                raise _Died
            result = function(*args, **kwargs)
            self.left -= attempt is not None
            if self.left == 0 and self._victim is None and attempt is not None:
                self._victim = attempt
                raise _Died
            return result

        return watched


class Canvases:
    """Each public method returns a canvas. `runs` has the ids of the tasks that were executed, by label."""

    def __init__(self, shop):
        self.app = shop.app
        self.app.conf.task_acks_late = True
        self.runs = set()

        def step(task, *earlier, label):
            self.runs.add((label, repr(earlier), runs_of(shop, task)))
            if label.startswith("fails"):
                raise ValueError(label)
            if label.startswith("becomes "):
                return task.replace(getattr(self, label.removeprefix("becomes "))())
            return label

        self._step = shop.task(step, "step", bind=True)

    def _s(self, label):
        return self._step.s(label=label)

    def _errback(self, label):
        return self._step.si(label=label)

    def _chord(self, header, label="body"):
        return chord(header, self._s(label).on_error(self._errback(f"errback of {label}")), app=self.app)

    def chain(self):
        return self._s("a") | self._s("b") | self._s("c")

    def failed_chain(self):
        return (self._s("a") | self._s("fails") | self._s("c")).on_error(self._errback("errback"))

    def chain_into_group(self):
        return self._s("a") | group(self._s("b"), self._s("c"), app=self.app)

    def plain_chord(self):
        return self._chord([self._s("a"), self._s("b")])

    def failed_member(self):
        return self._chord([self._s("a"), self._s("fails").on_error(self._errback("errback"))])

    def failed_chain_in_chord(self):
        return self._chord([self._s("a"), self._s("fails").on_error(self._errback("errback")) | self._s("c")])

    def revoked_chain_in_chord(self):
        return self._chord([self._s("a"), self._s("b").set(task_id="revoked", countdown=5) | self._s("c")])

    def nested_chords(self):
        return self._chord([self._s("a"), self._chord([self._s("b"), self._s("c")], "inner")])

    def failed_nested_chord(self):
        return self._chord([self._s("a"), self._chord([self._s("b"), self._s("fails")], "inner") | self._s("d")])

    def chord_after_failure_in_chord(self):
        inner = self._chord([self._s("b"), self._s("c")], "inner")
        return self._chord([self._s("a"), self._s("fails") | inner])

    def replaced_by_chain(self):
        return self._s("becomes chain") | self._s("after")

    def member_replaced_by_chord(self):
        return self._chord([self._s("first"), self._s("becomes plain_chord")], "outer")

    def member_replaced_by_failed_chain(self):
        return self._chord([self._s("first"), self._s("becomes failed_chain")], "outer")


def runs_of(shop, task):
    """Return the id of the run that executes a task."""
    jobs = shop.d.system.durable.ledger.jobs.all.values()
    return tuple(job.id for job in jobs if job.phase == "running" and task.request.id in job.option("tags").values())


def states_of(result):
    own = [states_of(each) for each in result.results] if isinstance(result, GroupResult) else result.state
    return [own, states_of(result.parent)] if result.parent else [own]


def play(name, backend, number):
    """Return what a user sees of a canvas, and whether a task was killed."""
    with open_shop(backend) as shop, pytest.MonkeyPatch.context() as patches:
        canvases = Canvases(shop)
        killer = Killer(patches, number)
        shop.d.set_queue("celery")
        shop.d.pause_queue("celery")
        result = getattr(canvases, name)().delay()
        if name.startswith("revoked"):
            shop.app.control.revoke("revoked")
        shop.d.resume_queue("celery")
        shop.d.advance(10)
        seen = Counter(run[:2] for run in canvases.runs), states_of(result)
        close_connections(shop.app)
        return seen, killer.left <= 0


def close_connections(app):
    if hasattr(app.backend, "result_consumer"):
        app.backend.result_consumer.stop()
        app.backend.remove_pending_result = lambda result: None  # or a result's finalizer would reconnect
        app.backend.client.connection_pool.disconnect()


@pytest.fixture(scope="module")
def redis_url():
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]

    def answers():
        with suppress(redis.ConnectionError), redis.Redis("127.0.0.1", port) as client:
            return client.ping()

    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            until("Redis answers", answers)
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.terminate()


IN_CI = {
    ("plain_chord", "redis"),
    ("failed_chain_in_chord", "dida"),
    ("failed_nested_chord", "redis"),
    ("revoked_chain_in_chord", "dida"),
}
CASES = [
    pytest.param(*case, marks=() if case in IN_CI else pytest.mark.release)
    for case in product((name for name in vars(Canvases) if not name.startswith("_")), ("dida", "redis"))
]


@pytest.mark.parametrize(("name", "results"), CASES)
def test_a_kill_changes_nothing(request, name, results):
    backend = request.getfixturevalue("redis_url") if results == "redis" else "dida://"
    expected, _ = play(name, backend, -1)
    assert set(expected[0].values()) == {1}
    differences = {}
    for number in count(1):
        seen, was_killed = play(name, backend, number)
        if not was_killed:
            break
        if seen != expected:
            differences[number] = (dict(seen[0] - expected[0]), dict(expected[0] - seen[0]), seen[1])
    assert number > 5
    assert not differences, f"more, fewer and states, by the call; the states should be {expected[1]}"


@pytest.mark.parametrize(("repeated", "is_free"), [("first", True), ("second", False)])
def test_a_repeated_report_releases_only_its_own_claim_on_a_chord(repeated, is_free):
    claims = {}
    backend = SimpleNamespace(get_key_for_group=str.__add__, get=claims.get, delete=claims.pop)

    def claim(request):
        was_free = not claims
        claims.setdefault(f"{request.group}.c", repeated_reports._claim().hex.encode())
        return was_free

    report, request = repeated_reports.around_part_return(backend, claim), SimpleNamespace(group="header")
    with sent_once("first/done"):
        assert report(request)
    with sent_once(f"{repeated}/done", may_be_repeat=True):
        assert report(request) == is_free
