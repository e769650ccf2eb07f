"""A planned restart of workers degrades the status, and an import that has run out of time brings it down."""

import pytest

from dida.client.health import health_of, with_the_dead


def node(id, role, state="ready", **members):
    return {"id": id, "role": role, "url": f"http://localhost:{len(id)}", "state": state, "pid": 1, **members}


def status(workers, **pcs):
    others = [node("s1", "storage"), node("sc1", "scheduler", dead=["w1"]), node("pcs", "pcs", **pcs)]
    return str(health_of(with_the_dead([*workers, *others])))


ENDED = {
    "id": "w1",
    "role": "worker",
    "url": "http://localhost:2",
    "state": "ended",
    "pid": 1,
    "ended": "exit status 0",
}
SILENT = {"id": "w1", "role": "worker", "url": "http://localhost:2", "state": "silent"}


@pytest.mark.parametrize(
    ("workers", "failed"),
    [
        pytest.param([node("w1", "worker", draining=True, schedulers={"sc1": "left"})], [], id="draining"),
        pytest.param([SILENT], [ENDED], id="ended"),
        pytest.param([SILENT], [], id="not listening"),
        pytest.param([], [], id="not registered"),
        pytest.param([node("w1", "worker", "starting")], [], id="importing"),
    ],
)
def test_each_phase_is_degraded_only_while_the_restart_is_planned(workers, failed):
    assert status(workers, failed=failed, restarting=["w1"]) == "degraded: w1 is restarting"
    assert status(workers, failed=failed).startswith("down: no worker is ready")


def test_the_system_is_down_once_its_only_import_has_run_out_of_time():
    worker = node("w1", "worker", app_problem="importing takes over 5 s", import_overdue=True)
    assert status([worker]) == "down: no worker is ready; w1 cannot import its application"
    assert status([worker, node("w2", "worker")]).startswith("degraded")
