"""A worker tells a slow import from a stalled one, and a starved runner from a blocked one."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred

from dida.errors import BadRequest, Unavailable
from dida.process.progress_deadline import MAX_EXTENSION_FACTOR, Activity
from dida.protocols.wire.app import IMPORT_STRETCH, IMPORT_TIMEOUT, App
from dida.protocols.wire.deployments import Manifest
from dida.worker.core.budget import Budget
from dida.worker.core.effects import NotLoaded
from dida.worker.hosts import process
from dida.worker.hosts.group import HEALTH_CHECK_INTERVAL_SECONDS, MAX_SLOW_IMPORTS, RETRY_IMPORT_AFTER
from dida.worker.hosts.process import KILL_MARGIN_SECONDS, SILENT_AFTER
from dida.worker.runner import loops
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.process import crashes
from dida.worker.runner.process.inspection import Check, check_code
from dida.worker.server import bundles
from dida.worker.server.versions import Versions
from tests.worker.support.forked_pool import MANIFEST, die, worker  # noqa: F401

STALLED = IMPORT_TIMEOUT + crashes.START_MARGIN + KILL_MARGIN_SECONDS


@pytest.fixture
def site(worker, monkeypatch):  # noqa: F811
    """A worker whose processes do what its `activity` says, given the time."""
    worker.activity = lambda now: Activity()
    monkeypatch.setattr(process, "activity", lambda pid, children=True: worker.activity(worker.clock.seconds()))
    worker.runners.source = CodeSource(".", App(modules=("tasks",)))
    return worker


def slowly(now):
    return Activity(now / 15)


def stall(site):
    """Let the current import be killed."""
    site.wait(STALLED + HEALTH_CHECK_INTERVAL_SECONDS)
    assert site.killed[-1] is site.parents[-1]
    die(site.parents[-1])


def start_step(site):
    """Return a list that gets the outcome of a step, and its budget."""
    generation = SimpleNamespace(runners=site.runners)
    app = SimpleNamespace(enter=lambda: generation, leave=lambda it: None, is_outdated=lambda it: False)
    operators = SimpleNamespace(runner_settings=site.runners._settings, folder=None, loader=None)
    budget = Budget(
        SimpleNamespace(
            flexible=True,
            left=10.0,
            failures=0,
            durable_step=None,
            call=None,
            assignment=SimpleNamespace(operator="task"),
        ),
        0.0,
    )
    step = Versions(site.clock, operators, None, app).run("", "", budget, lambda it: it.find("task", "", budget))
    outcomes = []
    Deferred.fromCoroutine(step).addBoth(outcomes.append)
    return outcomes, budget


def test_a_process_that_is_killed_for_being_late_names_the_setting_and_not_the_memory(site):
    site.runners.source = CodeSource(".", App(modules=("tasks",), import_timeout=5))
    site.runners.warm_up()
    site.wait(12)
    assert site.parents[0] in site.killed
    die(site.parents[0])
    assert site.runners.problem.startswith("importing takes over 5 s: raise import-timeout in [app]")
    assert not site.runners.expects_import


def test_an_import_that_gains_cpu_time_goes_on_up_to_a_limit(site):
    site.activity = slowly
    site.runners.warm_up()
    site.wait(IMPORT_STRETCH * IMPORT_TIMEOUT - 1)
    assert not site.killed
    site.wait(3)
    assert site.parents[0] in site.killed


def test_a_stalled_import_is_tried_again_after_ever_longer_pauses(site):
    site.runners.warm_up()
    for tries, pause in enumerate([5, 10, 20, 40, 60, 60], start=1):
        stall(site)
        site.wait(pause - HEALTH_CHECK_INTERVAL_SECONDS)
        assert len(site.parents) == tries
        site.wait(HEALTH_CHECK_INTERVAL_SECONDS)
        assert len(site.parents) == tries + 1
    site.warm_up()
    assert (site.runners.problem, site.runners.slow_imports) == ("", 0)


def test_a_failing_import_backs_off_however_often_it_is_asked_for(site):
    site.runners.warm_up()
    for tries, pause in enumerate([5, 10, 20, 40, 60, 60], start=1):
        die(site.parents[-1])
        site.wait(pause - HEALTH_CHECK_INTERVAL_SECONDS)
        site.runners.warm_up()
        assert len(site.parents) == tries
        site.wait(HEALTH_CHECK_INTERVAL_SECONDS)
        site.runners.warm_up()
        assert len(site.parents) == tries + 1


def test_closed_runners_import_nothing_more(site):
    site.runners.warm_up()
    stall(site)
    site.runners.close()
    site.wait(60)
    assert len(site.parents) == 1


def test_a_step_waits_for_the_next_import_while_its_deadline_stands_still(site):
    outcomes, budget = start_step(site)
    stall(site)
    site.wait(RETRY_IMPORT_AFTER)
    assert outcomes == []
    site.parents[-1].on_message(m.Loaded(0, MANIFEST, {"task": "its policy"}))
    (child,) = site.parents[-1]._children
    child.on_message(m.Loaded(0, MANIFEST))
    assert (outcomes, budget.left(site.clock.seconds())) == (["its policy"], pytest.approx(10.0, abs=0.1))


def test_a_step_fails_if_the_import_keeps_stalling(site):
    outcomes, _ = start_step(site)
    for tries in range(MAX_SLOW_IMPORTS):
        assert outcomes == []
        stall(site)
        site.wait(RETRY_IMPORT_AFTER * 2**tries)
    assert outcomes[0].check(NotLoaded)


def test_a_slow_parent_is_not_killed_while_a_child_waits_to_be_forked(site):
    site.activity = slowly
    site.load_parent()
    site.wait(3 * IMPORT_TIMEOUT)
    assert not site.killed


@pytest.mark.parametrize(
    ("activity", "seconds"),
    [
        pytest.param(lambda now: Activity(), SILENT_AFTER, id="asleep"),
        pytest.param(lambda now: Activity(now, runnable=True), SILENT_AFTER, id="holds the GIL"),
        pytest.param(lambda now: Activity(0, runnable=now < 30), 30, id="waits for a core"),
        pytest.param(lambda now: Activity(0, runnable=True), MAX_EXTENSION_FACTOR * SILENT_AFTER, id="never gets one"),
    ],
)
def test_a_silent_runner_is_not_blocked_while_it_waits_for_a_core(site, activity, seconds):
    site.activity = activity
    _, child = site.warm_up()
    while not child.is_blocked():
        site.wait(HEALTH_CHECK_INTERVAL_SECONDS)
    assert site.clock.seconds() == seconds


def test_a_loop_is_not_blamed_for_a_stall_of_its_process(monkeypatch):
    now = 0.0
    monkeypatch.setattr(loops, "monotonic", lambda: now)
    loop = loops.Loop()
    loop.probe()
    now = 2.25
    loop.excuse(2.0)
    assert loop.delay == 0.25
    loop.asyncio.close()


def checked(folder, text, seconds, **options):
    (folder / "tasks.py").write_text(text)
    source = CodeSource(str(folder), App(modules=("tasks",), path=(".",)))
    return check_code(source, Check(only_import=True), seconds, str(folder), **options)


def test_a_check_waits_for_an_import_that_computes(tmp_path, monkeypatch):
    monkeypatch.setattr(crashes, "START_MARGIN", 0)
    text = "import time\nends = time.monotonic() + 1.2\nwhile time.monotonic() < ends: pass"
    assert isinstance(checked(tmp_path, text, 1), Manifest)


def test_a_check_says_where_an_import_has_stalled(tmp_path, monkeypatch):
    monkeypatch.setattr(crashes, "START_MARGIN", 0)
    found = checked(tmp_path, "import time\ntime.sleep(999)", 1)
    assert found.startswith("tasks.py line 2: importing takes over 1 s: raise import-timeout")


def test_a_trial_that_runs_out_of_time_does_not_blame_the_code(tmp_path):
    with pytest.raises(TimeoutError):
        checked(tmp_path, "import time\ntime.sleep(999)", 60, within=0.1)


class Inspections:
    """Requests to check one version, each of which lasts for 72 s."""

    def __init__(self, site):
        self.checks, self.outcomes, self.version = [], [], bundles.Version()
        self._site = site
        self._store = bundles.Bundles(site.clock, None, site.runners._settings, "", (), str, 1, ("w1", ""), ".")
        self._store._threads = SimpleNamespace(run=lambda *_: self.checks.append(Deferred()) or self.checks[-1])

    def ask(self):
        inspection = self._store._inspection(self.version, self._site.runners.source, 80, 72)
        Deferred.fromCoroutine(inspection).addBoth(self.outcomes.append)


def test_old_versions_take_turns_and_stay_for_their_work(site):
    store = bundles.Bundles(site.clock, None, site.runners._settings, "", (), str, 1, ("w1", ""), ".")
    codes, loads = [f"v{number}" for number in range(2 * bundles.MAX_LIVE_VERSIONS + 1)], []

    async def use(code):
        version = store.enter(code)
        is_loaded = version.admitted
        try:
            await store._await_room(code, version, 0.0)
            loads.extend([code] * (not is_loaded))
        finally:
            store.leave(version)

    for _ in range(int(2 * bundles.MIN_STAY_SECONDS) + 3):  # every version has work in every second
        for code in codes:
            Deferred.fromCoroutine(use(code)).addErrback(lambda failure: failure.trap(bundles.CodeLacking))
        site.clock.advance(1)
    assert set(loads) == set(codes) and len(loads) <= 3 * bundles.MAX_LIVE_VERSIONS


def test_the_check_of_a_deployment_goes_on_for_the_next_request(site):
    it = Inspections(site)
    it.ask()
    site.wait(72)
    assert (it.outcomes[0].check(Unavailable), it.outcomes[0].value.object["importing"]) == (Unavailable, True)
    assert it.version.busy
    it.ask()
    (check,) = it.checks
    check.callback(MANIFEST)
    site.wait(HEALTH_CHECK_INTERVAL_SECONDS)
    assert (it.outcomes[1], it.version.busy) == (MANIFEST, False)


def test_a_slow_check_is_not_begun_anew_while_the_deployment_waits_for_another_worker(site):
    it = Inspections(site)
    it.ask()
    site.wait(72)
    it.checks[0].callback(MANIFEST)
    for _ in range(5):
        it.ask()
        site.wait(80)
    assert (it.outcomes[1:], len(it.checks)) == ([MANIFEST] * 5, 1)
    site.wait(160)
    it.ask()
    assert len(it.checks) == 2


@pytest.mark.parametrize(("seconds", "outcome"), [(1, MANIFEST), (100, BadRequest("a variable is missing"))])
def test_a_quick_or_failed_check_is_made_again_for_the_next_deployment(site, seconds, outcome):
    it = Inspections(site)
    it.ask()
    site.wait(seconds)
    it.ask()
    (it.checks[0].callback if outcome is MANIFEST else it.checks[0].errback)(outcome)
    site.wait(HEALTH_CHECK_INTERVAL_SECONDS)
    it.ask()
    assert len(it.checks) == 2


def test_a_step_does_not_cut_the_pause_before_the_next_import_short(site):
    site.runners.warm_up()
    stall(site)
    site.wait(RETRY_IMPORT_AFTER)
    stall(site)
    site.wait(2 * RETRY_IMPORT_AFTER - HEALTH_CHECK_INTERVAL_SECONDS)
    outcomes, _ = start_step(site)
    assert (outcomes, len(site.parents)) == ([], 2)


def test_an_import_that_crashes_fails_its_steps_at_once_and_is_not_tried_again_unasked(site):
    outcomes, _ = start_step(site)
    die(site.parents[0])
    assert outcomes[0].check(NotLoaded)
    site.wait(60)
    assert len(site.parents) == 1


def test_an_import_that_has_ended_itself_at_its_timeout_is_tried_again(site):
    site.runners.source = CodeSource(".", App(modules=("tasks",), import_timeout=5))
    site.runners.warm_up()
    site.parents[0].childDataReceived(m.CRASH_DUMP, b"Timeout (0:00:05)!\n")
    die(site.parents[0])
    site.wait(RETRY_IMPORT_AFTER)
    assert len(site.parents) == 2


def test_a_worker_that_was_paused_reads_its_pipe_before_it_ends_an_import(site):
    site.runners.warm_up()
    (parent,) = site.parents
    site.wait(STALLED - KILL_MARGIN_SECONDS - HEALTH_CHECK_INTERVAL_SECONDS)
    parent.take_rest = lambda *pipes: parent.manifest or parent.on_message(m.Loaded(0, MANIFEST))
    site.wait(5)
    assert (parent.usable, site.killed) == (True, [])
