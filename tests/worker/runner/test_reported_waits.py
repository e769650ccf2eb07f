"""After an upgrade in place, a worker of release 0.7.0 starts runners of this release."""

import os
from types import SimpleNamespace

from dida.worker.runner.sends import Sends


def test_a_worker_that_only_counts_waits_sees_each_of_them_end():
    changes = []
    channel = SimpleNamespace(send=lambda message: changes.append(-1 if message.is_over else 1))
    with Sends(1, channel, os.getpid(), is_durable=True).awaiting_run() as describe:
        describe(["child"], None)
        assert sum(changes) == 1
    assert sum(changes) == 0
