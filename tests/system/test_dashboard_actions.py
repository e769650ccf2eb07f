"""Operating a protected system from the dashboard, in Chromium. DIDA_TEST_CHILDREN sets the size of the large flow."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from dida.base.permissions import USER_ROLES
from dida.client.sync import connect
from dida.errors import Forbidden
from dida.protocols.security import tokens
from tools.harness.chromium import chromium
from tools.harness.nodes import environment, free_port, until
from tools.harness.secured import SECURED

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)"),
    pytest.mark.skipif(SECURED, reason="these have their own certificates"),
]
CHILDREN = int(os.environ.get("DIDA_TEST_CHILDREN", "800"))
MARKUP = '<img src=x onerror="alert(1)">&amp;' + "W" * 150


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dashboard")
    (folder / "operators").mkdir()
    for name in ("dashboard_operators.py", "live_operators.py"):
        shutil.copy(Path(__file__).parents[1] / "support" / name, folder / "operators")
    secrets = {str(role): tokens.new(folder / "tokens", role, str(role)) for role in USER_ROLES}

    def dida(*words):
        command, env = [sys.executable, "-m", "dida.cli.main", *words], environment({"DIDA_TOKENS": f"{folder}/tokens"})
        done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    dida("up", "--tls", "--detach", "--storage-nodes", "1", "--worker-nodes", "1", "--ports", str(free_port()))
    try:
        dida("deploy", "operators")
        state = json.loads((folder / ".dida/system.json").read_text())
        with (
            connect(*state["urls"], tls=str(folder / ".dida/tls"), token=secrets["admin"]) as client,
            chromium() as browser,
        ):
            client.set_queue("mail", concurrency=2)
            client.set_schedule("nightly", MARKUP, ["reserve"], cron="0 3 * * *")
            context = browser.new_context(base_url=state["http"], ignore_https_errors=True)
            context.set_default_timeout(30_000)
            yield SimpleNamespace(
                client=client,
                dida=dida,
                folder=folder,
                state=folder / ".dida/system.json",
                browser=context,
                tokens=secrets,
                http=state["http"].removeprefix("https://"),
                authority=str(folder / ".dida/tls"),
            )
    finally:
        dida("down")


@pytest.fixture
def visit(system):
    """Opens a path with a role's token. The page must raise no error and create no element from users' text."""
    page, problems = system.browser.new_page(), []
    page.on("pageerror", lambda problem: problems.append(str(problem)))
    page.on("console", lambda said: "Content Security" in said.text and problems.append(said.text))

    def visit(path, role="runner"):
        page.add_init_script(f"sessionStorage.setItem('token /', {system.tokens[role]!r})")
        page.goto(path)
        return page

    yield visit
    assert (problems, page.locator("img").count()) == ([], 0)
    page.close()


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def check_accessibility(page):
    """Wide and light, then narrow and dark."""
    for width, scheme in ((1280, "light"), (360, "dark")):
        page.set_viewport_size({"width": width, "height": 800})
        page.emulate_media(color_scheme=scheme)
        assert [(each["id"], each["nodes"][0]["html"]) for each in Axe().run(page).response["violations"]] == []
        assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_a_waiting_flow_is_found_and_signalled(system, visit):
    run = system.client.submit("checkout", MARKUP)
    until("it waits", lambda: "signals" in run.status())
    page = visit("/")
    expect(page.get_by_role("row", name="sc1")).to_contain_text("leader")
    page.get_by_role("row", name="waiting for signal approved").get_by_role("link", name=run.id).click()
    page.get_by_label("Value of approved").select_option("false")
    page.get_by_role("button", name="Calls of restock").click()  # a redraw must keep the choice
    expect(page.get_by_role("row", name="2.3 reserve")).to_contain_text("done")
    page.get_by_text(MARKUP, exact=True).first.wait_for()
    check_accessibility(page)
    button(page, "Send signal").click()
    assert run.result(60).output == "false"
    expect(button(page, "Send signal")).to_have_count(0)


@pytest.mark.release
def test_a_live_flow_is_watched_and_asked(system, visit):
    run = system.client.options(unique="till").submit("tally", f"{MARKUP}\x1b\u2028\n\nevent: end")
    page = visit(f"/runs/{run.id}")
    published, stream, log = (page.locator(f"section[data-key={name}]") for name in ("Published", "Stream", "Log"))
    for section in (published, stream, log):
        expect(section).to_contain_text(f"{MARKUP}\\u001b")
    expect(log).to_contain_text("WARNING says")
    expect(page.locator("[data-key='unique key']")).to_contain_text("till")
    for text, notice in (("two", "invalid value"), (str(10**30 + 1), f"Reply to add: {10**30 + 1}")):
        page.get_by_label("Value of add").fill(text)
        button(page, "Send request").click()
        expect(page.locator("#notice")).to_contain_text(notice)
    expect(stream).to_contain_text(f'2 tally {{"total":{10**30 + 1}}}')
    expect(published.get_by_role("row", name="total")).to_contain_text(str(10**30 + 1))
    expect(button(page, "Upgrade…")).to_be_disabled()
    check_accessibility(page)
    run.cancel()


@pytest.mark.release
def test_superseded_items_and_gaps_are_marked(system, visit):
    durable = system.client.options(durable=True)
    page = visit(f"/runs/{durable.submit('stutters').id}", "viewer")
    expect(page.locator("del")).to_have_text("attempt 1")
    page.get_by_label("Join texts").check()
    expect(page.get_by_role("group", name="Stream")).to_have_text("3 stutters attempt 2")
    (run := durable.submit("floods", 200)).result(30)
    expect(visit(f"/runs/{run.id}").locator("section[data-key=Stream]")).to_contain_text(
        re.compile(r"Gaps?: \d+ items"),
        timeout=30_000,  # the browser lays out four million characters
    )


@pytest.mark.release
def test_viewers_read_runners_ask_and_admins_upgrade(system, visit):
    run = system.client.submit("tally", "a")
    until("it waits", lambda: "signals" in run.status())

    def statuses(method, path):
        headers = ({"Authorization": f"Bearer {system.tokens[role]}"} for role in ("viewer", "runner", "admin"))
        body = {"data": {"value": 1} if "requests" in path else {}} if method == "POST" else {}
        return [system.browser.request.fetch(path, method=method, headers=each, **body).status for each in headers]

    for path in ("published", "published/total", "logs"):
        assert statuses("GET", f"/v1/runs/{run.id}/{path}") == [200, 200, 200]
    assert statuses("POST", f"/v1/runs/{run.id}/requests/add") == [403, 200, 200]
    assert statuses("POST", f"/v1/runs/{run.id}/upgrade") == statuses("POST", "/v1/upgrades") == [403, 403, 200]
    with connect(system.http, tls=system.authority, token=system.tokens["runner"]) as runner:
        assert runner.find(run.id).ask("add", 1) == 3
        with pytest.raises(Forbidden):
            runner.upgrade(run.id)
    with connect(system.http, tls=system.authority, token=system.tokens["admin"]) as admin:
        assert admin.upgrade(run.id)[0].upgraded
    page = visit(f"/runs/{run.id}", "admin")
    button(page, "Upgrade…").click()
    expect(page.locator("#notice")).to_contain_text("No open flow needs an upgrade.")
    for path, name in ((f"/runs/{run.id}", "Upgrade…"), ("/operators", "Upgrade open flows…")):
        before = run.status()["code"]
        (system.folder / "operators/changed.py").write_text(f"# {before}")
        system.dida("deploy", "operators")
        page.goto(path)
        button(page, name).click()
        expect(page.get_by_role("dialog")).to_contain_text("A replay on the current code matches their history.")
        assert run.status()["code"] == before
        button(page, "Upgrade").click()
        expect(page.locator("#notice")).to_contain_text("Upgraded")
        assert run.status()["code"] != before
    run.cancel()


def test_failed_runs_are_retried_singly_and_in_bulk(system, visit, tmp_path):
    runs = [system.client.submit("upload", f"{tmp_path}/file") for _ in range(3)]
    assert {run.outcome(60).state for run in runs} == {"failed"}
    (tmp_path / "file").write_text("uploaded")
    page = visit(f"/runs/{runs[0].id}")
    button(page, "Retry").click()
    page.get_by_role("cell", name="uploaded").wait_for()
    page.goto(f"/runs?state=failed&text={tmp_path}")
    page.get_by_text("2 of ").wait_for()
    page.get_by_label("Choose all").check()
    button(page, "Retry chosen runs (2)").click()
    button(page, "Retry").click()
    page.get_by_text("Retried 2 runs.").wait_for()
    page.get_by_role("combobox", name="State", exact=True).select_option("done")
    page.get_by_text("3 of ").wait_for()
    page.get_by_role("link", name="Tasks").click()
    expect(page.get_by_role("row", name="upload")).to_contain_text("3 (50%)")
    expect(page.get_by_role("row").filter(has=page.get_by_text("current", exact=True))).to_contain_text("/s")
    check_accessibility(page)


@pytest.mark.release
def test_a_flow_that_has_cleaned_up_is_retried_with_a_choice(system, visit, tmp_path):
    run = system.client.submit("publish", f"{tmp_path}/late")
    assert run.outcome(60).reason
    (tmp_path / "late").write_text("published")
    page = visit(f"/runs/{run.id}")
    page.get_by_text("the upload was withdrawn").wait_for()
    button(page, "Retry").click()
    expect(page.get_by_role("dialog")).to_contain_text("publish called reserve after its failure")
    page.get_by_label("How to retry").select_option("continue")
    page.get_by_role("dialog").get_by_role("button", name="Retry").click()
    expect(page.get_by_role("row", name="reserve")).to_contain_text("before the retry")
    assert system.client.find(run.id).value(60) == "published"


@pytest.mark.release
def test_queues_and_schedules_are_paused(system, visit):
    page = visit("/queues", "admin")
    button(page, "Pause mail").click()
    expect(button(page, "Resume mail")).to_be_focused()
    run = system.client.options(queue="mail").submit("reserve", "tea")
    check_accessibility(page)
    page.get_by_role("link", name="Live").click()
    page.get_by_text("is paused with 1 run.").get_by_role("link").click()
    button(page, "Resume mail").click()
    assert run.result(60).output == "tea"
    page.get_by_role("link", name="Schedules").click()
    button(page, "Pause nightly").click()
    expect(page.get_by_role("row", name="nightly")).to_contain_text("paused")
    check_accessibility(page)


def test_a_schedule_is_run_on_demand(system, visit):
    system.client.set_schedule("rare", "tea", ["reserve"], every="1d")
    try:
        page = visit("/schedules", "admin")
        button(page, "Run now: rare").click()
        expect(page.get_by_role("dialog")).to_contain_text("Run schedule rare now?")
        assert not system.client.runs(application="rare").runs
        button(page, "Start run").click()
        expect(page.get_by_role("row", name="rare")).to_contain_text("done")
        assert len(system.client.runs(application="rare").runs) == 1
    finally:
        system.client.delete_schedule("rare")


def test_a_failing_schedule_is_shown(system, visit):
    system.client.set_schedule("doomed", "", ["absent"], every=0.1, deadline=0.1)
    try:
        page = visit("/")
        page.get_by_text("The last finished run of schedule doomed failed.").get_by_role("link").click()
        expect(page.get_by_role("row", name="doomed")).to_contain_text("failed")
    finally:
        system.client.delete_schedule("doomed")


def test_a_viewer_can_change_nothing(system, visit):
    """The buttons are disabled, and the gateway refuses if they are enabled anyway."""
    waiting, failed = system.client.submit("checkout", "tea"), system.client.submit("reserve", "777")
    for path, name in (
        (f"/runs/{waiting.id}", "Send signal"),
        (f"/runs/{failed.id}", "Retry"),
        ("/queues", "Pause mail"),
    ):
        page = visit(path, "viewer")
        page.get_by_text("viewer (read-only)").wait_for()
        expect(button(page, name)).to_be_disabled()
        button(page, name).evaluate("button => { button.disabled = false; button.click(); }")
        page.get_by_text("that needs the permission").wait_for()
    assert waiting.status()["phase"] == "waiting"


@pytest.mark.parametrize("durable", [False, True])
def test_a_running_step_is_shown_and_cancelled(system, visit, durable):
    run = system.client.options(durable=durable).run("tea", ["reserve", "export", "upload"])
    page = visit(f"/runs/{run.id}")
    page.get_by_text("ConnectionError: the warehouse is offline", exact=True).wait_for()
    expect(page.get_by_role("row", name="3 of 8").locator("[data-label=attempt]")).to_have_text("2")
    expect(page.get_by_role("row", name="upload")).to_contain_text("pending")
    button(page, "Cancel").click()
    button(page, "Cancel run").click()
    expect(page.get_by_role("row", name="export")).to_contain_text("cancelled")


@pytest.mark.release
def test_a_run_is_started_from_its_schema(visit):
    page = visit("/operators")
    button(page, "Start quote").click()
    page.get_by_label("customer").fill(MARKUP)
    page.get_by_label("cents").fill(str(2**53 + 1))
    page.get_by_label("shipping").select_option(label="express")
    page.get_by_label("items").fill("{")
    expect(page.locator("textarea:invalid")).to_have_count(1)
    page.get_by_label("items").fill('{"tea": 2}')
    check_accessibility(page)
    button(page, "Start run").click()
    expect(page.locator("[data-key=state]")).to_contain_text("done")
    order = json.loads(page.locator("[data-key=input] dd").text_content())
    assert order == {"customer": MARKUP, "cents": 2**53 + 1, "items": {"tea": 2}, "shipping": "express"}


def test_a_run_is_started_again_as_its_sender_wrote_it(system, visit):
    first = system.client.submit("kind_of", "1.10")
    assert first.value() == "str"
    page = visit(f"/runs/{first.id}")
    button(page, "Run again…").click()
    button(page, "Start run").click()
    page.wait_for_url(lambda url: "/runs/" in url and first.id not in url)
    assert system.client.find(page.url.rpartition("/")[2]).value() == "str"


@pytest.mark.release
def test_the_one_failure_in_a_large_flow_is_a_click_away(system, visit):
    run = system.client.submit("restock", CHILDREN)
    page = visit(f"/runs/{run.id}")
    button(page, "Next").click()
    page.get_by_role("row", name="51 reserve 50").wait_for()
    button(page, f"done {CHILDREN - 1:,}").wait_for(timeout=100_000)
    expect(page.locator("tbody tr")).to_have_count(50)
    button(page, "failed 1").click()
    expect(page.get_by_role("row", name="778 reserve")).to_contain_text("sold out")
    assert "phase=failed" in page.url


@pytest.mark.parametrize("page_name", ["run", pytest.param("list", marks=pytest.mark.release)])
def test_a_call_of_a_waiting_flow_is_redone_after_a_preview(system, visit, page_name):
    run = system.client.options(tags={"redo": page_name}).submit("checkout", "tea")
    until("it waits", lambda: "approved" in run.status().get("waiting_for", ""))
    page = visit(f"/runs/{run.id}" if page_name == "run" else f"/runs?tag=redo%3D{page_name}")
    if page_name == "list":
        page.get_by_label("Choose all").check()
    button(page, "Redo calls…" if page_name == "run" else "Redo chosen runs (1)").click()
    page.get_by_label("Tasks to redo").fill("restock")
    page.get_by_label("Count the time that has passed").check()
    page.get_by_role("dialog").get_by_role("button", name="Check").click()
    expect(page.get_by_role("dialog")).to_contain_text("Redone: restock (1 call)")
    assert not any(each.get("before_retry") for each in run.children().children)
    page.get_by_role("dialog").get_by_role("button", name="Redo").click()
    page.get_by_text("Redid 1 run.").wait_for()
    assert [each["name"] for each in run.children().children if each.get("before_retry")] == ["restock"]
    run.cancel()


@pytest.mark.release
def test_a_revoked_token_is_asked_for_again(system, visit):
    system.tokens["brief"] = tokens.new(system.folder / "tokens", "viewer", "brief")
    until(
        "it is accepted",
        lambda: system.browser.request.get("/v1/me", headers={"Authorization": f"Bearer {system.tokens['brief']}"}).ok,
    )
    page = visit("/queues", "brief")
    button(page, "Pause mail").wait_for()
    tokens.revoke(system.folder / "tokens", "brief")
    button(page, "Close").click()
    expect(page.locator("#user")).to_contain_text("Signed out")
    expect(page.locator("header")).not_to_contain_text("does not answer")
    button(page, "Sign in").click()
    page.get_by_label("Token").wait_for()


@pytest.mark.parametrize("through_gateway", [False, True])
def test_a_runner_manages_only_the_schedules_of_runners(system, through_gateway):
    urls = [system.http] if through_gateway else json.loads(system.state.read_text())["urls"]
    with connect(*urls, tls=system.authority, token=system.tokens["runner"]) as runner:
        runner.set_schedule("own", "x", task="reserve", every="1d")
        assert runner.schedules("own")[0].by_runner
        runner.run_schedule("own").outcome()
        system.client.pause_schedule("own")
        for refused, why in (
            (lambda: runner.resume_schedule("own"), "an admin has paused"),
            (lambda: runner.delete_schedule("nightly"), "belongs to an admin"),
            (lambda: runner.backfill_schedule("own", "3d"), "admin"),
            (lambda: runner.set_schedule("own", task="reserve", every="1d", declared=True), "cannot declare"),
        ):
            with pytest.raises(Forbidden, match=why):
                refused()
        system.client.resume_schedule("own")
        runner.delete_schedule("own")


def test_the_routes_of_schedules_follow_the_callers_role(system):
    def ask(role, line, body=None):
        method, path = line.split()
        headers = {"Authorization": f"Bearer {system.tokens[role]}"}
        response = system.browser.request.fetch(f"/v1/schedules{path}", method=method, headers=headers, data=body)
        return response.status, response.json()

    settings = {"task": "reserve", "every": "1d"}
    assert [ask(role, f"PUT /by:{role}", settings)[0] for role in ("viewer", "runner", "admin")] == [403, 200, 200]
    page = ask("viewer", "GET ?prefix=by:&limit=1")[1]
    assert ("by_runner" in page["schedules"][0], page["cursor"]) == (False, "by:admin")
    assert "belongs to an admin" in ask("runner", "POST /by:admin/run")[1]["detail"]
    assert ask("runner", "POST /by:runner/run", {"at": "1d"})[0] == 403
    assert [ask("runner", f"DELETE /by:{role}")[0] for role in ("runner", "admin")] == [200, 403]
    assert ask("admin", "DELETE /by:admin")[0] == 200


def test_schedules_are_paged_and_a_runner_pauses_its_own(system, visit):
    with connect(system.http, tls=system.authority, token=system.tokens["runner"]) as runner:
        names = [f"many:{number:03}" for number in range(101)]
        for name in names:
            runner.set_schedule(name, task="reserve", every="1d")
        page = visit("/schedules?prefix=many")
        button(page, "Next page").click()
        button(page, "Pause many:100").click()
        expect(page.get_by_role("row", name="many:100")).to_contain_text("paused")
        check_accessibility(page)
        page.get_by_label("Begins with").fill("night")
        expect(button(page, "Run now: nightly")).to_be_disabled()
        for name in names:
            runner.delete_schedule(name)


def test_a_held_queue_names_its_holder_and_an_admin_lifts_the_hold(system, visit):
    system.client.set_queue("api")
    run = system.client.options(queue="api").submit("refused")
    page = visit("/queues", "admin")
    expect(page.get_by_role("row", name="api")).to_contain_text(f"held by {run.id} until")
    check_accessibility(page)
    button(page, "Lift hold: api").click()
    expect(page.get_by_role("row", name="api")).to_contain_text("active")
    run.cancel()
    system.client.delete_queue("api")
