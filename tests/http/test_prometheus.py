"""Prometheus itself, with the files in monitoring/. These tests wait for real scrape intervals."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from time import sleep

import httpx
import pytest

from tests.support.programs import needs, private_network, running
from tools.harness.nodes import ROOT, environment, until

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(300), needs("prometheus")]


def query(expression):
    sleep(0.2)
    try:
        response = httpx.get("http://127.0.0.1:9090/api/v1/query", params={"query": expression}, trust_env=False)
    except httpx.ConnectError:
        return []
    return [] if response.status_code == 503 else [each["metric"] for each in response.json()["data"]["result"]]


@pytest.mark.parametrize(("flag", "config"), [("--no-tls", "prometheus.yml"), ("--tls", "prometheus-tls.yml")])
def test_prometheus_fills_every_panel_and_notices_a_dead_node(tmp_path, flag, config):
    def dida(*words, check=True):
        command = [sys.executable, "-c", "from dida.cli.main import main; main()", *words]
        return subprocess.run(command, cwd=tmp_path, env=environment(), check=check, stdout=subprocess.PIPE).stdout

    monitoring = shutil.copytree(ROOT / "monitoring", tmp_path / "monitoring")
    with private_network(), ExitStack() as stack:
        dida("init")
        dida("up", "--detach", "--storage-nodes=3", "--worker-nodes=2", flag)
        stack.callback(dida, "down")
        for key in list(tmp_path.rglob("ca.key")):
            dida("ca", "issue", "viewer", "prometheus", "--folder", key.parent)
            shutil.copytree(key.parent, monitoring / "tls")
        words = ("prometheus", f"--config.file={config}", "--storage.tsdb.path=data", "--log.level=warn")
        stack.enter_context(running(*words, "--web.listen-address=127.0.0.1:9090", cwd=monitoring))
        dida("run", "--durable", "Ada", "Greet")
        dida("get", "missing", check=False)
        nodes = {node["id"]: node for node in json.loads(dida("status", "-o", "json"))["nodes"] if "metrics" in node}
        until("every node is scraped", lambda: {each.get("node") for each in query("up == 1")} >= {*nodes, None}, 40)
        for panel in json.loads((monitoring / "dashboard.json").read_text())["panels"]:
            for target in panel["targets"]:
                until(panel["title"], lambda target=target: query(target["expr"]), 40)
        assert query("ALERTS") == []

        dida("drain", "w2")
        os.kill(nodes["w1"]["pid"], signal.SIGSTOP)  # a killed node would be restarted
        stack.callback(os.kill, nodes["w1"]["pid"], signal.SIGCONT)
        until("discovery drops both workers", lambda: not query('up{role="worker"}'), 90)
        assert [each["node"] for each in until("an alert", lambda: query('ALERTS{alertname="NodeGone"}'), 70)] == ["w1"]
