"""A gateway under a sub-path of nginx, with examples/nginx.conf."""

from contextlib import ExitStack
from urllib.parse import quote

import httpx
import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from tests.support.programs import needs, private_network, running
from tests.support.whole import Whole
from tools.harness.chromium import chromium
from tools.harness.nodes import ROOT, until

pytestmark = [pytest.mark.system, needs("nginx")]
ORIGIN = "http://127.0.0.1:8000"
PAGES = {
    "Live": "behind a proxy",
    "Runs": "behind a proxy",
    "Failures": "behind a proxy",
    "Queues": "default",
    "Schedules": "No schedules yet",
    "Tasks": "Sleeps",
    "Nodes": "w1",
    "Start a run": "Edit as raw text",
}
"""The dashboard's pages, each with a text that it has once it has loaded."""
CONFIG = f"""
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    server {{
        listen 127.0.0.1:8000;
        include "{ROOT}/examples/nginx.conf";
        location /plain/ {{ proxy_pass http://127.0.0.1:8080/; }}
    }}
}}
"""


@pytest.fixture(scope="module")
def http(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nginx")
    (folder / "nginx.conf").write_text(CONFIG)
    with private_network(), ExitStack() as stack:
        whole = Whole(folder)
        stack.callback(whole.end)
        stack.callback(whole.start_gateway(8080)[0].end)
        stack.enter_context(running("nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr"))
        until("nginx listens", (folder / "nginx.pid").exists)
        yield stack.enter_context(httpx.Client(base_url=ORIGIN, trust_env=False, timeout=8))


@pytest.mark.parametrize("key", ["a/b", "a//b/", "a/../b", "a/versions", "100% é?#", "a%2Fb"])
def test_keys_arrive_unchanged(http, key):
    path = f"/dida/v1/records/{quote(key, safe='')}"
    written = http.put(path, json={"value": "1"}, headers={"Origin": ORIGIN})
    assert written.json()["key"] == http.get(f"{path}/versions").json()["key"] == key
    found = http.get("/dida/v1/records", params={"prefix": key}, headers={"Dida-After": written.headers["Dida-After"]})
    assert found.json()["records"][0]["key"] == key


def test_slashes_survive_a_proxy_that_decodes_them(http):
    assert http.put("/plain/v1/records/x%2Fy", json={"value": "1"}).json()["key"] == "x/y"
    assert http.get("/plain/v1/records/x%2Fy/versions").json()["key"] == "x/y"


def test_the_python_client_accepts_a_sub_path(http):
    with dida.connect(f"{ORIGIN}/dida/") as client:
        client.storage.write("c/d", "1")
        client.run("c/d", ["Writes"]).result()
        assert client.storage.read("c/d").value == "1!"
    assert CliRunner().invoke(main, ["get", "c/d", "--url", f"{ORIGIN}/dida"]).stdout == "1!\n"


def test_links_have_the_prefix(http):
    assert http.get("/dida").headers["Location"] == f"{ORIGIN}/dida/"
    assert http.get("/dida/v1/openapi.json").json()["servers"] == [{"url": "/dida"}]
    assert http.get("/dida/sd").json()[-1]["labels"]["__metrics_path__"] == "/dida/metrics"


def test_the_guards_still_apply(http):
    assert http.delete("/dida/v1/records/a", headers={"Origin": "http://other.example"}).status_code == 403
    assert http.post("/dida/v1/deployments/clear").status_code == 403  # the proxy's loopback address proves nothing


def test_streams_are_not_buffered(http):
    run = http.post("/dida/v1/runs", json={"input": "0", "operators": ["Sleeps"], "delay": "1h"}).headers["Location"]
    with http.stream("GET", f"{run}/events") as events:
        assert http.post(f"{run}/cancel").json()["cancelled"]
        assert next(events.iter_lines()) == "event: end"
    with http.stream("GET", "/dida/v1/events") as events:
        assert next(events.iter_lines()).startswith("event: ")


@pytest.mark.release
@needs("chromium")
def test_the_dashboard_stays_under_the_prefix(http):
    pytest.importorskip("playwright.sync_api")
    http.put("/dida/v1/records/stock%2Fpears", json={"value": "seventeen"})
    http.post("/dida/v1/runs", json={"input": "behind a proxy", "operators": ["Fails"]})
    with chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(30_000)
        urls, links = [], []
        page.on("request", lambda request: urls.append(request.url))
        page.goto(f"{ORIGIN}/dida/")
        page.get_by_role("link", name="Records", exact=True).click()
        page.get_by_role("link", name="stock/pears").click()
        page.reload()
        page.get_by_text("seventeen").first.wait_for()
        for name, text in PAGES.items():
            page.get_by_role("navigation").get_by_role("link", name=name, exact=True).click()
            page.reload()
            page.locator("main").get_by_text(text).first.wait_for()
            page.get_by_text("live", exact=True).wait_for()
            links += page.locator("a").evaluate_all("links => links.map((link) => link.href)")
            assert page.get_by_role("alert").count() == 0, name
        page.get_by_label("Task").first.select_option("Fails")
        page.get_by_role("button", name="Start run").click()
        page.get_by_text("Traceback").first.wait_for()
        links += page.locator("a").evaluate_all("links => links.map((link) => link.href)")
    assert [url for url in urls + links if not url.startswith(f"{ORIGIN}/dida/")] == []
