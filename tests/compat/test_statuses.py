"""The replies to `status` that a storage node, a worker, a scheduler and a PCS of each release have given."""

import json
from pathlib import Path

import pytest

from dida.client.requests.health import health_of, with_the_dead
from dida.console.tables import NodeState, status_lines

SAMPLES = [json.loads(line) for line in Path(__file__).with_name("statuses.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample["commit"])
def test_they_are_read_and_healthy(sample):
    nodes = with_the_dead([{"url": "localhost:1", **node, "state": "ready"} for node in sample["nodes"]])
    assert str(health_of(nodes)) == "healthy"
    states = [NodeState(node["id"], node["role"], node["url"], "ready", node) for node in nodes]
    assert sum("ready" in line for line in status_lines(states, None)) == 4
