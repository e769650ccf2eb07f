from dida.chains.runs import Runs
from dida.chains.scheduling import LeastActive


def test_old_outcomes_that_workers_report_again_do_not_displace_newer_ones():
    workers = {"w1": ("h", 1)}
    earlier, runs = Runs(LeastActive(), "old"), Runs(LeastActive(), "new", keep=3)
    earlier.policy.on_worker("w1")
    ids = []
    for start in (100.0, *range(1, 10)):
        run = earlier.on_run("", ["Op"], {}, workers, 0.0)
        run.start = start
        runs.on_adopt(earlier.request(run, "h:2", (), 0, 0.0), 0.0)
        runs.on_ended(run.id, run.chain, {}, 0.0)
        ids.append(run.id)
    assert ids[0] in runs
