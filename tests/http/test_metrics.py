"""What nodes count, as Prometheus gets it, and what is made of it in `monitoring/`."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

import dida
from tests.support.whole import Whole
from tools.harness.nodes import ROOT, NodeProcess, free_port, until

pytestmark = pytest.mark.system
MONITORING = ROOT / "monitoring"
MAX_SERIES = 500
with_ledger = pytest.mark.parametrize("targets", ["ledger"], indirect=True)


def get(where: str, path: str = "/metrics", method: str = "GET") -> tuple[int, str]:
    host, _, port = where.rpartition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=10)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def values(text: str) -> dict[str, float]:
    """By name and labels, as the text has them."""
    return {
        f"{sample.name}{json.dumps(sample.labels, sort_keys=True) if sample.labels else ''}": sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.fixture(scope="module")
def targets(tmp_path_factory: pytest.TempPathFactory, request) -> Iterator[dict[str, str]]:
    """Where the metrics of each node are, as the gateway lists them; a run has ended and another has failed."""
    whole = Whole(tmp_path_factory.mktemp("whole"), "--metrics", "0")
    gateway, port = whole.start_gateway()
    try:
        for operator in ("Sleeps", "Fails"):
            body = json.dumps({"input": "0", "operators": [operator]})
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
            headers = {"Content-Type": "application/json", "Prefer": "wait=20"}
            connection.request("POST", "/v1/runs", body, headers)
            assert connection.getresponse().status == 200
            connection.close()
        if getattr(request, "param", None):
            assert get(f"127.0.0.1:{port}", "/v1/queues/default/resume", "POST")[0] == 200
        assert get(f"127.0.0.1:{port}", "/v1/records/missing")[0] == 404
        status, text = get(f"127.0.0.1:{port}", "/sd")
        assert status == 200
        found: list[dict[str, Any]] = json.loads(text)
        yield {each["labels"]["node"] or "gateway": each["targets"][0] for each in found}
    finally:
        gateway.end()
        whole.end()


def test_every_node_counts(targets: dict[str, str]) -> None:
    """The gateway lists all nodes; each has what its kind counts, in few series."""
    assert set(targets) == {"s1", "s2", "w1", "sc1", "gateway"}
    found = {}
    for id, where in targets.items():
        status, text = get(where)
        assert status == 200
        found[id] = values(text)
        assert len(found[id]) < MAX_SERIES
        assert any(name.startswith("dida_build_info") for name in found[id])
        assert found[id]["process_cpu_seconds_total"] > 0
    assert found["sc1"]['dida_runs_total{"outcome": "done"}'] == 1
    assert found["sc1"]['dida_runs_total{"outcome": "failed"}'] == 1
    assert found["sc1"]['dida_runs_total{"outcome": "expected"}'] == 0
    assert found["w1"]['dida_step_duration_seconds_count{"operator": "Sleeps", "outcome": "done"}'] == 1
    assert found["s1"]['dida_replication_lag_records{"peer": "s2"}'] >= 0
    assert found["gateway"]['dida_http_requests_total{"path": "/v1/runs", "status": "200"}'] == 2


def test_requests_are_counted_by_verb_and_code(targets: dict[str, str], tmp_path: Path) -> None:
    """Also those that the fast path answers."""
    port = free_port()
    words = ("--id", "s9", "--replica", "1", "--url", f"http://127.0.0.1:{port}", "--metrics", "0")
    node = NodeProcess("dida-storage", *words, folder=tmp_path, port=port).wait_ready()
    try:
        with socket.create_connection(("127.0.0.1", port), 10) as connection:
            lines = connection.makefile("rwb")
            for line in (
                b"write k v",
                b"read k",
                b"read k",
                b"read none",
                b"updateif k v w",
                b"updateif k v w",
                b"status",
            ):
                lines.write(line + b"\n")
                lines.flush()
                reply = lines.readline()
        where = re.search(rb'"metrics":"([^"]+)"', reply)
        assert where is not None
        found = values(get(where[1].decode())[1])
        assert found['dida_requests_total{"code": "ok", "verb": "read"}'] == 2
        assert found['dida_requests_total{"code": "no-such-record", "verb": "read"}'] == 1
        assert found['dida_requests_total{"code": "no", "verb": "updateif"}'] == 1
        assert found['dida_request_duration_seconds_count{"verb": "read"}'] == 3
        assert get(where[1].decode(), method="POST")[0] == 405
    finally:
        node.end()


def test_a_taken_port_is_told_in_one_line(tmp_path: Path) -> None:
    """The node does not start without the metrics that were asked for."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        words = ("--id", "s9", "--replica", "1", "--url", f"http://127.0.0.1:{free_port()}", "--metrics", str(port))
        node = NodeProcess("dida-storage", *words, folder=tmp_path)
        node.wait_end()
    line = f"cannot listen on 127.0.0.1:{port} (--metrics): address already in use: choose another port"
    assert line in node.output


def test_a_plain_system_sends_nothing_to_the_ledger(targets):
    texts = "".join(get(where)[1] for where in targets.values())
    verbs = set(re.findall(r'verb="([^"]+)"', texts))
    assert "run" in verbs and not [verb for verb in verbs if "ledger" in verb.lower()]
    assert "dida_leader" not in texts


@pytest.mark.skipif(shutil.which("promtool") is None, reason="there is no promtool: it comes with Prometheus")
def test_alerts_fire(targets: dict[str, str]) -> None:
    """Prometheus' own tool agrees with the rules, with their tests, and with what nodes send."""
    for words in (["check", "config", "prometheus.yml"], ["test", "rules", "alerts_test.yml"]):
        subprocess.run(["promtool", *words], cwd=MONITORING, check=True, capture_output=True)
    for where in targets.values():
        checked = subprocess.run(["promtool", "check", "metrics"], input=get(where)[1], capture_output=True, text=True)
        assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


@pytest.mark.skipif(shutil.which("promtool") is None, reason="there is no promtool: it comes with Prometheus")
@with_ledger
def test_every_panel_has_data_with_one_scrape_a_minute(targets, tmp_path):
    series = [
        {"series": f'{name}{{job="dida",node="{node}",{labels}}}', "values": f"0+{float(value):f}x10"}
        for node, where in targets.items()
        for name, labels, value in re.findall(r"(?m)^(\w+)(?:{(.*)})? (\S+)$", get(where)[1])
    ]
    checks = [
        {"expr": f"group({target['expr']})", "eval_time": "9m30s", "exp_samples": [{"value": 1}]}
        for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]
        for target in panel["targets"]
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "panels.yml").write_text(json.dumps({"tests": [test]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "panels.yml"], check=True)


@with_ledger
def test_histograms_keep_their_buckets_and_cover_long_work(targets):
    for node, name in (("sc1", "run"), ("w1", "step")):
        bounds = re.findall(rf'dida_{name}_duration_seconds_bucket{{le="(.*?)"', get(targets[node])[1])
        assert {"0.001", "0.005", "0.025", "0.1", "0.5", "2.5", "10.0", "300.0", "86400.0"} <= set(bounds)


@with_ledger
def test_monitoring_asks_for_metrics_that_exist(targets: dict[str, str]) -> None:
    """The names in alerts, in the dashboard and in the reference are those of nodes."""
    there = {
        sample.name
        for where in targets.values()
        for family in text_string_to_metric_families(get(where)[1])
        for sample in family.samples
    }
    by_options = {"dida_disk_full", "dida_unsynced_entries", "dida_certificate_expiry_timestamp_seconds"}
    by_options |= {"dida_worker_drained_timestamp_seconds", "dida_schedule_skipped_total", "dida_deployment_current"}
    by_options |= {"dida_schedule_failing", "dida_schedule_blocked", "dida_disk_slow", "dida_backup_overdue"}
    for name in ("alerts.yml", "dashboard.json"):
        asked = set(re.findall(r"\b(?:dida|process)_\w+", (MONITORING / name).read_text()))
        assert len(asked) > 5
        assert asked <= there | by_options
    named = set(re.findall(r"`(dida_\w+)`", (ROOT / "docs" / "reference" / "metrics.md").read_text()))
    parts = re.compile("_(bucket|sum|count)$")
    assert named == {parts.sub("", name) for name in there if name.startswith("dida_")} | by_options


def test_a_failing_schedule_is_reported_after_a_restart_until_it_is_paused(tmp_path):
    whole = Whole(tmp_path, "--metrics", "0")

    def failing():
        (scheduler,) = (node for node in d.status() if node.role == "scheduler")
        return re.findall(r'dida_schedule_failing{schedule="nightly"} (.*)', get(scheduler["metrics"])[1])

    try:
        with dida.connect(f"localhost:{whole.port}") as d:
            d.set_schedule("nightly", "", "Fails", every=0.1)
            until("it has failed", lambda: failing() == ["1.0"])
            d.set_schedule("nightly", "", "Fails", every="1d")
            whole.scheduler.kill()
            whole.start_scheduler()
            assert until("the scheduler leads again", failing, 60) == ["1.0"]
            d.pause_schedule("nightly")
            assert failing() == ["0.0"]
    finally:
        whole.end()
