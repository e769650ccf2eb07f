"""The pool of an application with `fork = true`, whose processes the test plays."""

import signal

import pytest
from attrs import evolve

from dida.protocols.wire.app import IMPORT_TIMEOUT, App
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.records import Assignment, Meta
from dida.worker.core.budget import Budget
from dida.worker.core.effects import StepFailed
from dida.worker.hosts.forked import ForkedRunners
from dida.worker.hosts.group import RunnerLimits
from dida.worker.hosts.parent import BLOCKED
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource
from tests.worker.support import forked_pool
from tests.worker.support.forked_pool import DRAIN, MANIFEST, die, last_message

worker = forked_pool.worker


@pytest.mark.parametrize(
    ("dies", "is_repeatable", "is_repeated"), [("parent", True, True), ("parent", False, False), ("child", True, False)]
)
def test_a_lost_task_begins_anew_only_if_it_is_repeatable_and_its_parent_has_died(
    worker, dies, is_repeatable, is_repeated
):
    """An attempt that is told how the one before it has ended records that ending, instead of running the task."""
    chain = (Assignment("task", 0, "w1", "host", 1),)
    request = Execute(meta=Meta("r1", "host:2"), input="", next=0, size=1, chain=chain, left=60.0)
    budget = Budget(request, 0.0)
    parent, child = worker.warm_up()
    outcomes = worker.attempt(request, budget)
    child.on_message(m.Begun(last_message(child).id, None, is_repeatable))
    if dies == "parent":
        die(parent)
        assert child in worker.killed
        _, successor = worker.warm_up()
    else:
        parent.on_message(m.Exited(1, signal.SIGKILL))
        (successor,) = parent._children
        successor.on_message(m.Loaded(0, MANIFEST))
    assert outcomes[0].check(StepFailed)
    worker.attempt(request, budget)
    assert (last_message(successor).ending is None) == is_repeated


def test_a_parent_that_forks_nothing_for_as_long_as_an_import_may_take_is_killed(worker):
    parent, _ = worker.load_parent()
    worker.wait(worker.runners.import_timeout - 1)
    assert not worker.killed
    worker.wait(1)
    assert parent in worker.killed
    die(parent)
    assert parent.ended == BLOCKED


def test_a_closed_parent_keeps_its_time_to_end_although_a_closed_child_has_no_pid(worker):
    parent, child = worker.load_parent()
    worker.runners.close()
    worker.wait(DRAIN - 1)
    assert (child.was_closed, child.pid) == (True, 0)
    assert parent not in worker.killed


def test_an_application_has_as_long_to_import_as_under_dida_check(worker):
    worker.runners.source = CodeSource(".", App(modules=("tasks",)))
    assert worker.runners.import_timeout == IMPORT_TIMEOUT


def test_a_forked_process_is_told_the_memory_limit(worker):
    worker.runners = ForkedRunners(
        evolve(worker.runners._settings, limits=RunnerLimits(memory=2**30)), CodeSource("."), ".", None
    )
    _, child = worker.load_parent()
    assert child.launch.max_memory == 2**30
