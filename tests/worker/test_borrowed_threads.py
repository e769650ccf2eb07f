"""A worker knows for which runs its steps are waiting, and gives their threads to borrowers."""

from unittest.mock import Mock

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.protocols.wire.chains import BORROWERS, MAX_AWAITED, RunWait
from dida.protocols.wire.messages import Ok
from dida.worker.core.awaited import AwaitedRuns
from dida.worker.core.budget import Budget
from dida.worker.core.state import WorkerState
from dida.worker.runner.threads import Threads
from dida.worker.server.holding import WAIT_BATCH_SECONDS, HeldSteps
from tests.worker.support.waiting_for_dida import request_of


def block(budget):
    budget.awaited = AwaitedRuns()
    budget.awaited.begin(0, ["child"], None, 0.0)


def test_one_look_is_no_wait_but_polling_is_for_as_long_as_it_goes_on():
    awaited = AwaitedRuns()
    awaited.begin(0, ["a"], 0, 0.0)
    assert awaited.current(0.0) is None
    awaited.begin(1, ["a"], 0, 5.0)
    assert awaited.current(11.0) == RunWait(("a",), is_bounded=True)
    assert awaited.current(60.0) is None


def test_many_waits_are_named_a_few_at_a_time():
    awaited = AwaitedRuns()
    for number in range(MAX_AWAITED + 1):
        awaited.begin(number, [str(number)], None, 0.0)
    assert str(MAX_AWAITED) not in awaited.current(0.0).runs
    awaited.end(0)
    assert awaited.current(0.0) == RunWait(tuple(map(str, range(1, MAX_AWAITED + 1))), is_bounded=False)


def test_only_a_borrower_exceeds_the_limit_and_only_for_an_idle_thread():
    threads = Threads(Clock(), 1)
    parent, other, first, second = budgets = [Budget(request_of(), 0.0) for _ in range(4)]
    for budget in budgets:
        threads.run(Deferred, 60, 60, budget, remote=True)
    first.is_borrower = second.is_borrower = True
    threads.admit_borrowers()
    assert threads.busy == 1
    block(parent)
    threads.admit_borrowers()
    assert (other.queued, first.queued, second.queued) == (True, False, True)


def test_a_wait_is_reported_at_once_and_the_reply_marks_the_borrowers():
    clock, pool, request = Clock(), Mock(), request_of()
    state = WorkerState("w1", "life", clock.seconds, Mock())
    state.budgets[budget := Budget(request, 0.0)] = request
    held = HeldSteps(clock, state, pool, 2**20, Mock())
    held.watch(request)
    block(budget)
    held.on_run_wait(budget)
    clock.advance(WAIT_BATCH_SECONDS)
    _, _, report, _, answered = pool.send.call_args.args
    assert report.awaits == {"r1": RunWait(("child",), is_bounded=False)}
    answered(Ok((), {BORROWERS: ["r1"]}))
    assert budget.is_borrower


def test_a_stop_honours_a_timeout_but_not_a_loop_of_them():
    awaited = AwaitedRuns()
    awaited.begin(0, ["a"], 50, 0.0)
    assert awaited.will_time_out(49.0, began_before=100.0)
    awaited.begin(0, ["a"], 50, 50.0)
    assert not awaited.will_time_out(51.0, began_before=100.0)
    awaited.begin(0, ["b"], 50, 101.0)
    assert not awaited.will_time_out(102.0, began_before=100.0)
