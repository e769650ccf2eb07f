"""The OpenAPI document against real responses, and a client generated from it."""

import copy
import json
import re
import subprocess
import sys

import httpx
import pytest
from jsonschema import Draft202012Validator

from dida.http.api import ROUTES, match
from dida.http.exchange import JSON
from dida.http.openapi import document
from dida.http.responses import RESPONSES
from tests.support.whole import Whole
from tools.harness.nodes import until

pytestmark = pytest.mark.system
JSON_ROUTES = {f"{route.method} {route.path}" for route in ROUTES if route.form == JSON}
CODE = """
import dida

@dida.operator
def echo(ctx, text: str) -> str:
    print(text)
    return text

@dida.flow
async def approval(flow, text: str) -> bool:
    flow.publish("text", text)
    await flow.call(echo, text)
    (await flow.request("size")).reply(len(text))
    return await flow.signal("approve", bool)
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    whole = Whole(tmp_path_factory.mktemp("openapi"), code=CODE, scheduler=("--blobs", "blobs"))
    gateway, port = whole.start_gateway()
    yield f"http://127.0.0.1:{port}"
    gateway.end()
    whole.end()


def test_every_route_has_a_response_type():
    assert set(RESPONSES) == JSON_ROUTES
    assert "text/event-stream" in document()["paths"]["/v1/events"]["get"]["responses"]["200"]["content"]
    assert document()["components"]["securitySchemes"]["bearerAuth"]["scheme"] == "bearer"


def test_responses_have_only_the_declared_members(url):
    components, covered, wrong = copy.deepcopy(document()["components"]), set(), set()
    for name, schema in components["schemas"].items():
        schema["additionalProperties"] = name == "Node"

    def ask(line, body=None, expect=200, **headers):
        method, path = line.split()
        response = httpx.request(method, url + path, json=body, headers=headers, timeout=30, verify=False)
        assert response.status_code == expect, (line, response.text)
        route, _ = match(method, path, tuple(response.url.path[1:].split("/")))
        content = document()["paths"][route.template][method.lower()]["responses"][str(expect)]["content"]
        validator = Draft202012Validator(
            content[response.headers["Content-Type"]]["schema"] | {"components": components}
        )
        wrong.update(
            f"{route.path} {each.json_path}: {each.message}" for each in validator.iter_errors(response.json())
        )
        if response.is_success:
            covered.add(f"{method} {route.path}")
        return response.json()

    blob = ask("POST /v1/blobs?keep=true", None, 201)["reference"]
    ask(f"PUT /v1/blobs/{blob}")
    ask(f"DELETE /v1/blobs/{blob}")
    ask("PUT /v1/records/k", {"value": "1"})
    ask("PUT /v1/records/k", {"value": "1"}, 412, **{"If-Match": '"9.9"'})
    ask("POST /v1/transactions", {"writes": {"j": "1", "absent": None}})
    ask("POST /v1/transactions", {"checks": {"j": None}, "writes": {"j": "1"}}, 409)
    ask("GET /v1/records/k")
    ask("DELETE /v1/records/j")
    ask("GET /v1/records/k/versions")
    ask("POST /v1/lines", {"node": "", "line": "system"})
    ask("PUT /v1/queues/q", {"concurrency": 2})
    ask("PUT /v1/schedules/s", {"operators": ["echo"], "every": "1h"})
    for options in ({}, {"queue": "q", "queue_key": "a", "priority": 1}):
        slow = ask("POST /v1/runs", {"input": "2", "operators": ["Sleeps"], **options}, 202, Prefer="wait=0.1")["run"]
        ask(f"GET /v1/runs/{slow}")
        ask(f"GET /v1/runs/{slow}/stack")
        ask(f"POST /v1/runs/{slow}/cancel")
        for last in ("Traced", "Fails"):
            run = ask("POST /v1/runs", {"input": "k", "operators": ["Writes", last], **options}, Prefer="wait=20")[
                "run"
            ]
    ask(f"POST /v1/runs/{run}/retry")
    ask(f"GET /v1/runs/{run}?wait=20")
    for comment in ("# one", "# two"):
        ask("POST /v1/deployments", {"files": {"flows.py": CODE + comment}})
    flow = ask("POST /v1/runs", {"input": "a", "operators": ["approval"], "unique": "u"}, 201)["run"]
    until("the flow waits", lambda: "signals" in ask(f"GET /v1/runs/{flow}"))
    ask("POST /v1/runs", {"input": "a", "operators": ["approval"], "unique": "u"})
    for path in ("children", "published", "published/text", "logs"):
        ask(f"GET /v1/runs/{flow}/{path}")
    ask(f"POST /v1/runs/{flow}/requests/size")
    ask(f"POST /v1/runs/{flow}/requests/other?wait=0", None, 504)
    ask(f"POST /v1/runs/{flow}/upgrade")
    ask("POST /v1/upgrades", {"dry_run": True})
    for line in sorted(JSON_ROUTES):
        if line.startswith("GET") and "*" not in line:
            ask(line)
    ask(f"POST /v1/runs/{flow}/signals/approve", {"value": True})
    for path in ("deployments/rollback", "deployments/clear", "queues/q/purge", "schedules/s/run"):
        ask(f"POST /v1/{path}")
    ask(f"GET /v1/runs/{slow}?wait=20")  # although cancelled, it stays in its queue until its code has stopped
    for path in ("queues/q", "schedules/s"):
        ask(f"GET /v1/{path}")
        ask(f"POST /v1/{path}/pause")
        ask(f"POST /v1/{path}/resume")
        ask(f"DELETE /v1/{path}")
    assert ask(f"DELETE /v1/runs/{run}")["deleted"]
    assert ask("GET /v1/runs?since=30d&until=2999-01-01")["runs"]
    assert ask("GET /v1/runs?since=7")["runs"]
    assert not ask("GET /v1/runs?until=1d")["runs"]
    assert ask("DELETE /v1/runs?operator=Fails")["deleted"]
    assert not wrong, "\n".join(sorted(wrong))
    assert covered == JSON_ROUTES


def test_a_generated_client_is_typed(url, tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text(json.dumps({"post_hooks": []}))
    options = f"--url {url}/v1/openapi.json --meta none --output-path generated --config config.json --fail-on-warning"
    subprocess.run(
        [sys.executable, "-m", "openapi_python_client", "generate", *options.split()], cwd=tmp_path, check=True
    )
    operations = list(tmp_path.glob("generated/api/default/[a-z]*.py"))
    assert len(operations) == len(ROUTES)
    assert [path.name for path in operations if re.search(r"body: Any|_20[012] = cast\(Any", path.read_text())] == []

    monkeypatch.syspath_prepend(tmp_path)
    from generated import Client, models
    from generated.api.default import get_v1_nodes, post_v1_runs, put_v1_records_key

    with Client(url) as client:
        written = put_v1_records_key.sync("a/b", client=client, body=models.NewValue("1"))
        run = post_v1_runs.sync(client=client, body=models.NewRun("a/b", ["Writes"]), prefer="wait=20")
        assert (run.output, run.steps[0].records[0].version) == ("a/b", written.version)
        assert all(node.ready for node in get_v1_nodes.sync(client=client).nodes)
