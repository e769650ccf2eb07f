"""What the dashboard says of versions, failures, records and nodes is true, in Chromium."""

import os
import re
import signal

import pytest
from playwright.sync_api import expect

from tests.support import dashboard
from tests.support.dashboard import MARKS, button, node, running, waiting
from tools.harness.nodes import until

pytestmark = [*MARKS, pytest.mark.release]


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with running(tmp_path_factory.mktemp("repair"), modules=("dashboard_operators.py", "repair_operators.py")) as found:
        yield found


d, page = dashboard.d, dashboard.page


@pytest.fixture
def deploy(system, d, tmp_path):
    def deploy(text):
        (system.folder / "operators/changed.py").write_text(f"# {text} {tmp_path}")
        system.dida("deploy", "operators")
        return next(each.version for each in d.deployments() if each.current)

    yield deploy
    d.clear_deployment()


def row(page, name):
    return page.get_by_role("row", name=name)


def listed(page):
    return page.locator(".rows .row")


# --- versions


def test_a_count_of_open_runs_agrees_with_its_link(d, page, deploy):
    own = waiting(d.submit("approval"))
    bad = deploy("bad")
    moved = waiting(d.submit("approval"))
    good = deploy("good")
    d.upgrade(moved.id)
    deploy("bad")
    stays = d.submit("delegate")
    until("its child waits", lambda: len(d.runs(phase="waiting").runs) == 3)
    for name, run in ((bad, stays), (good, moved), ("the workers' own code", own)):
        page.goto("/operators")
        row(page, name).get_by_role("link", name="1", exact=True).click()
        page.get_by_text("1 of 1 run").wait_for()
        expect(listed(page)).to_contain_text([re.compile(f"{run.id}.*{name}")])
    page.goto(f"/runs?version={bad}")
    expect(row(page, moved.id)).to_contain_text(f"on version {good}")


def test_making_a_version_current_keeps_its_time_and_names_the_rollback(d, page, deploy):
    first, second, bad = map(deploy, "123")
    times = {each.version: each.deployed for each in d.deployments()}
    page.goto("/operators")
    page.get_by_text(f"A rollback goes to {second}.").wait_for()
    held = []
    page.route("**/v1/deployments", lambda it: held.append(it) if it.request.method == "POST" else it.continue_())
    row(page, second).get_by_role("button", name="Make current").click()
    button(page, "Deploy").click()
    expect(page.locator("#notice")).to_contain_text(f"Checking {second}")
    until("it is sent", lambda: page.wait_for_timeout(10) or held)
    held[0].continue_()
    page.get_by_text(f"A rollback goes to {first}.").wait_for()
    expect(row(page, bad)).not_to_contain_text("previous")
    assert {each.version: each.deployed for each in d.deployments()}.items() >= times.items()
    assert d.rollback().version == first


# --- runs


@pytest.mark.parametrize(("name", "failures"), [("wordy", 2), ("wordy", 3), ("wordy_flow", 3)])
def test_a_long_error_keeps_its_end(d, page, name, failures):
    place = "section[data-key='Earlier attempts']" if failures < 3 else "[data-key=reason]"
    (run := d.options(durable=True).submit(name, failures)).outcome()
    page.goto(f"/runs/{run.id}")
    expect(page.locator(place)).to_contain_text(re.compile(r"Max retries exceeded .* … .*\(Connection refused\)"))


def test_a_failed_compensation_is_shown_and_its_retry_explained(d, page):
    run = waiting(d.submit("trip"))
    page.goto("/")
    page.get_by_text("waiting for signal go").wait_for()
    run.cancel()
    run.outcome()
    expect(page.locator("section[data-key='Recent failures']")).to_contain_text("the hotel is offline")
    page.goto(f"/runs/{run.id}")
    expect(page.locator("[data-key=reason]")).not_to_contain_text("cancelled, at trip at position")
    button(page, "Retry").click()
    expect(page.get_by_role("dialog")).to_contain_text("failed compensations run again")


def test_a_failed_past_time_is_a_last_run(d, page):
    d.set_schedule("yearly", "", ["book"], cron="0 3 1 1 *")
    d.run_schedule("yearly").value()
    d.set_schedule("yearly", "why", ["fail"], cron="0 3 1 1 *")
    page.goto("/schedules")
    button(page, "Run past times: yearly").click()
    page.get_by_label("From").fill("2026-01-01T00:00")
    page.get_by_label("Until").fill("2026-01-02T00:00")
    button(page, "Check").click()
    button(page, "Start runs").click()
    expect(row(page, "yearly")).to_contain_text("failed")
    expect(row(page, "yearly")).not_to_contain_text("last to end")


def test_latencies_omit_cancelled_runs(d, page):
    run = waiting(d.submit("approval"))
    page.goto("/")
    page.wait_for_timeout(3000)
    run.cancel()
    run.outcome()
    d.call("greet", "you")
    expect(page.locator("[data-key='p50 latency']")).to_contain_text("ms")
    page.wait_for_timeout(1000)
    expect(page.locator("[data-key='p99 latency']")).to_contain_text("ms")


def test_a_signal_for_a_child_leads_to_the_child(d, page):
    run = d.submit("overseer")
    until("its child waits", lambda: len(d.runs(phase="waiting").runs) == 1)
    page.goto(f"/runs/{run.id}")
    button(page, "Send signal…").click()
    page.get_by_label("Name").fill("approve")
    button(page, "Send").click()
    page.get_by_role("dialog").get_by_role("link").click()
    page.get_by_label("Value of approve").wait_for()
    page.go_back()
    page.get_by_role("row", name="two_approvals").wait_for()
    expect(page.get_by_text("received, not read")).to_have_count(0)


def test_a_tag_in_the_search_box_gets_a_hint(page):
    page.goto("/runs?text=customer%3D7")
    page.get_by_text("use the Tags field").wait_for()


# --- records


def test_records_are_followed(d, page):
    page.goto("/records")
    page.get_by_text("There are no records yet.").wait_for()
    page.goto("/records/stock")
    page.get_by_text("There is no such record.").wait_for()
    for value in ("first", "second"):
        d.storage.write("stock", value)
        row(page, value).wait_for()
    for key in (".", ".."):
        d.storage.write(key, f"dots {len(key)}")
        page.goto("/records")
        page.get_by_role("link", name=key, exact=True).click()
        page.get_by_role("heading", name=f"Record {key}", exact=True).wait_for()
        row(page, f"dots {len(key)}").wait_for()


def test_a_value_that_cannot_be_loaded_is_not_called_gone(page):
    step = {"operator": "stock", "state": "done", "records": [{"key": "stock", "how": "read", "version": "1"}]}
    page.route("**/v1/runs/r0", lambda route: route.fulfill(json={"run": "r0", "state": "done", "steps": [step]}))
    page.route("**/v1/records/*/versions", lambda route: route.fulfill(status=503, json={"detail": "no quorum"}))
    page.goto("/runs/r0")
    page.get_by_text("no quorum").wait_for()
    expect(page.get_by_text("not kept any more")).to_have_count(0)
    expect(page.locator("[data-key=summary]")).to_contain_text("done")
    page.unroute("**/v1/records/*/versions")
    expect(page.locator("section[data-key=Records]")).to_contain_text("stock")


# --- roles


def test_a_viewer_is_told_the_roles(page):
    page.route("**/v1/me", lambda route: route.fulfill(json={"name": "eve", "permissions": ["viewer"]}))
    for path in ("/operators", "/nodes"):
        page.goto(path)
        page.get_by_text("requires the admin role").wait_for()


def test_closing_sign_in_gives_no_advice_for_programs(page):
    page.route("**/v1/**", lambda route: route.fulfill(status=401, json={"detail": "Authorization: Bearer TOKEN"}))
    page.goto("/queues")
    button(page, "Close").click()
    page.get_by_text("Sign in to see this.").wait_for()


# --- nodes


def test_output_that_cannot_be_renewed_stays(page):
    page.goto("/nodes")
    button(page, "Look at w1").click()
    output = page.locator("section[data-key='End of its output']")
    before = output.locator("pre").inner_text()
    page.route("**/v1/lines", lambda route: route.abort())
    expect(output).to_contain_text("Not up to date")
    expect(output.locator("pre")).to_contain_text(before[:40])


def test_a_killed_worker_was_restarted(system, page):
    os.kill(node(system, "w1")["pid"], signal.SIGKILL)
    page.goto("/nodes")
    expect(row(page, "w1")).to_contain_text(re.compile(r"ready.*restarted at [\d:]+, after signal SIGKILL"))


def test_a_paused_worker_has_its_pid_and_a_next_step(system, page):
    os.kill(pid := node(system, "w1")["pid"], signal.SIGSTOP)
    try:
        page.goto("/nodes")
        expect(row(page, "w1")).to_contain_text(re.compile(f"process {pid} .*dida restart w1"))
    finally:
        os.kill(pid, signal.SIGCONT)
    expect(row(page, "w1")).to_contain_text("ready")


def test_draining_the_last_worker_warns_and_is_no_crash(system, page):
    page.goto("/nodes")
    button(page, "Look at w1").click()
    button(page, "Drain").click()
    expect(page.get_by_role("dialog")).to_contain_text("No other worker node is ready")
    button(page, "Drain node").click()
    expect(row(page, "w1 worker")).to_contain_text(re.compile("drained.*dida restart w1"))
    expect(page.locator("#verdict")).to_contain_text("w1 is drained")
    system.dida("restart", "w1")


def test_only_a_node_that_has_shut_down_is_not_dead(page):
    ends = {"w1": "exit status 0", "w2": "signal SIGTERM", "w3": "exit status 1", "w4": "signal SIGKILL"}
    nodes = [{"id": id, "role": "worker", "state": "dead"} for id in ends]
    nodes.append({"id": "pcs", "role": "pcs", "failed": [{"id": id, "ended": how} for id, how in ends.items()]})
    page.goto("/nodes")  # a mocked stream would end, which makes every state unknown
    module = 'import(new URL("node-states.js", document.querySelector("script[type=module]").src))'
    shown = page.evaluate(f"async (nodes) => (await {module}).shownNodes(nodes)", nodes)
    assert [each["state"] for each in shown[:4]] == ["drained", "drained", "dead", "dead"]


def test_nodes_keep_their_order(page):
    nodes = ", ".join(f'{{"id": "{id}", "role": "worker", "url": "", "state": "ready"}}' for id in ("w10", "w2", "w1"))
    body = f'event: nodes\ndata: {{"nodes": [{nodes}]}}\n\n'
    page.route("**/v1/events", lambda route: route.fulfill(body=body, content_type="text/event-stream"))
    page.goto("/nodes")
    expect(page.locator("tbody td:first-child")).to_have_text(["w1", "w2", "w10"])
