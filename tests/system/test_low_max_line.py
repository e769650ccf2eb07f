"""A system whose storage nodes have a lower --max-line than the default."""

import pytest
from click.testing import CliRunner

from benchmarks.common.nodes import chains
from dida.cli.main import main

pytestmark = pytest.mark.system


def test_runs_are_cancelled_although_their_rows_together_exceed_a_line():
    low = ("--max-line", "65536")
    code = ("--modules", "benchmarks.flows.batch_app.counted_flows")
    with chains(3, workers=1, storage_options=(*low, "--membership", "majority"), code=code) as system:
        for _ in range(30):
            reply = system.nodes["sc1"].ask(f'run {"1" * 4000} step {{"durable": true, "delay": 3600}}')
            assert reply.startswith("ok")
        done = CliRunner().invoke(main, ["cancel", "--task", "step", "--url", f"http://127.0.0.1:{system.port}"])
    assert done.output == "cancelled 30 runs\n"
