"""A run says that an attempt was interrupted by a stop only if its worker had announced one."""

import pytest

from tests.scheduler.server.support import cluster  # noqa: F401


@pytest.mark.parametrize("is_announced", [True, False])
def test_the_end_of_a_draining_worker_is_recorded_on_its_runs(cluster, is_announced):  # noqa: F811
    pod = cluster.start_pod()
    run = cluster.submit("task")
    cluster.network.run(2)
    (cluster.stop if is_announced else cluster.kill)(pod)
    (term,) = (each.machine.term for each in cluster.schedulers if each.machine.term)
    warning = f"attempt 1 of task was interrupted when {pod.id} stopped"
    assert (warning in term.ledger.jobs.all[run].warnings) == is_announced
