"""What `dida down --wait` waits for."""

from dida.chains import endings, placement
from dida.cli.down import _is_busy
from dida.testing import local_client


def test_a_running_run_is_seen_behind_any_number_of_newer_ones():
    with local_client() as d:
        runs = d.system.durable.runs
        runs.max_looked = 2
        running = placement.start_run(runs, "", ["Slow"], {}, {"w1": ("h", 1)}, 0.0)
        for _ in range(5):
            run = placement.start_run(runs, "", ["Fast"], {}, {"w1": ("h", 1)}, 0.0)
            endings.on_ended(runs, run.id, run.chain, {}, 0.0)
        assert _is_busy(d)
        endings.on_ended(runs, running.id, running.chain, {}, 0.0)
        assert not _is_busy(d)
