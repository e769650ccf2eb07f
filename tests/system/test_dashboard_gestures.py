"""In the dashboard, one gesture acts once, and only on what was shown, in Chromium."""

import re
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from dida.process.clock import time_of_day
from tests.support import dashboard
from tests.support.dashboard import MARKS, button, running, waiting
from tools.harness.nodes import until

pytestmark = MARKS
slow = pytest.mark.release


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with running(
        tmp_path_factory.mktemp("gestures"), modules=("dashboard_operators.py", "repair_operators.py")
    ) as found:
        yield found


d, page = dashboard.d, dashboard.page


def double_enter(page, control):
    control.focus()
    page.keyboard.press("Enter")
    page.wait_for_timeout(200)
    page.keyboard.press("Enter")


def double_click(page, control):
    control.scroll_into_view_if_needed()
    box = control.bounding_box()
    page.mouse.move(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    for count in (1, 2):
        page.mouse.down(click_count=count)
        page.mouse.up(click_count=count)
        page.wait_for_timeout(200)


def test_a_double_enter_gives_one_approval(d, page):
    run = waiting(d.submit("two_approvals"))
    page.goto(f"/runs/{run.id}")
    field = page.get_by_label("Value of approve")
    field.fill("Ann")
    double_enter(page, field)
    expect(field).to_have_value("")
    page.wait_for_timeout(1000)
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    expect(button(page, "Send signal")).to_be_focused()
    field.fill("Bob")
    field.press("Enter")
    assert run.value() == ["Ann", "Bob"]


def test_a_later_enter_acts_again(d, page):
    d.set_queue("post")
    page.goto("/queues")
    double_enter(page, button(page, "Pause post"))
    page.wait_for_timeout(1000)  # a second action would have shown by now
    expect(button(page, "Resume post")).to_be_focused()
    page.keyboard.press("Enter")
    button(page, "Pause post").wait_for()


@pytest.mark.parametrize("every", [1.001, pytest.param(0.25, marks=slow)])
def test_only_the_past_times_that_were_shown_start(d, page, every):
    d.set_schedule("often", "", ["book"], every=every)
    d.pause_schedule("often")
    page.goto("/schedules?prefix=often")
    button(page, "Run past times: often").click()
    page.get_by_label("From").fill(ago(3))
    button(page, "Check").click()
    shown = int(re.search(r"\d+", page.get_by_role("heading", name=re.compile(r"Start \d+ runs")).inner_text())[0])
    time.sleep(2.1)
    button(page, "Start runs").click()
    expect(page.locator("#notice")).to_contain_text(f"Started {shown} runs")
    d.delete_schedule("often")


def ago(seconds):
    """A past time as a browser's field takes it."""
    return f"{datetime.fromtimestamp(time_of_day() - seconds, UTC):%Y-%m-%dT%H:%M:%S}".removesuffix(":00")


def redo(page, signals=""):
    page.get_by_role("button", name="Redo chosen runs").click()
    page.get_by_label("Tasks to redo").fill("price")
    page.get_by_label("Signals that have arrived").select_option(signals)
    button(page, "Check").click()
    button(page, "Redo").click()


def test_only_the_refused_workflows_stay_chosen(d, page, tmp_path):
    (path := tmp_path / "price").write_text("1")
    runs = [waiting(d.submit("offer", str(path))) for _ in range(3)]
    for run in runs[:2]:
        run.signal("accept", "yes")
        until("it has read the signal", lambda run=run: "pay" in run.status().get("waiting_for", ""))
    path.write_text("2")
    page.goto("/runs?state=going+on")
    page.get_by_text("3 of 3 runs").wait_for()
    page.get_by_label("Choose all").check()
    redo(page)
    for run in runs[:2]:
        expect(page.locator("#notice")).to_contain_text(run.id)
    expect(page.get_by_label(f"Choose {runs[2].id}")).not_to_be_checked()
    redo(page, "drop")
    expect(page.locator("#notice")).to_contain_text("Redid 2 runs.")


# --- every action


@pytest.fixture
def world(system, d, tmp_path):
    """Something to act on for each action of each page."""
    (path := tmp_path / "price").write_text("1")
    for number in (1, 2):
        (system.folder / "operators/changed.py").write_text(f"# {number} {tmp_path}")
        system.dida("deploy", "operators")
        if number == 1:
            flow, asked = waiting(d.submit("offer", str(path))), waiting(d.submit("tally_once"))
    failed, cancelled = d.options(durable=True).submit("fail", "why"), waiting(d.submit("approval"))
    cancelled.cancel()
    assert (failed.outcome().state, cancelled.outcome().state) == ("failed", "failed")
    d.set_schedule("nightly", "", ["book"], cron="0 3 * * *")
    d.set_queue("mail")
    d.options(queue="mail").submit("refused")
    until("the queue is held", lambda: any(each.get("held_by") for each in d.queues()))
    d.options(queue="mail").submit("book")
    return SimpleNamespace(flow=flow.id, asked=asked.id, failed=failed.id, cancelled=cancelled.id)


LOOK, ALL = "Look at w1", "Choose all"
ACTIONS = [
    # The page, what to click first, and each button of the action in turn.
    ("/runs/{failed}", None, ["Retry"]),
    ("/runs/{cancelled}", None, ["Retry", "Retry run"]),
    ("/runs/{flow}", None, ["Cancel", "Cancel run"]),
    ("/runs/{flow}", None, ["Redo calls…", "Check", "Redo"]),
    ("/runs/{flow}", None, ["Send signal"]),
    ("/runs/{asked}", None, ["Send request"]),
    ("/runs/{flow}", None, ["Other signal…", "Send"]),
    ("/runs/{flow}", None, ["Other request…", "Send"]),
    ("/runs/{flow}", None, ["Upgrade…", "Upgrade"]),
    ("/runs?operator=fail", ALL, ["Retry chosen runs", "Retry"]),
    ("/runs?operator=approval", ALL, ["Retry chosen runs", "Retry"]),
    ("/runs?operator=offer", ALL, ["Redo chosen runs", "Check", "Redo"]),
    ("/runs?operator=offer", ALL, ["Cancel chosen runs", "Cancel runs"]),
    ("/failures", None, ["Retry all", "Retry"]),
    ("/start?operator=greet", None, ["Start run"]),
    ("/queues", None, ["Pause mail"]),
    ("/queues", None, ["Lift hold: mail"]),
    ("/queues", None, ["Purge mail", "Purge"]),
    ("/schedules", None, ["Pause nightly"]),
    ("/schedules", None, ["Run now: nightly", "Start run"]),
    ("/schedules", None, ["Run past times: nightly", "Check", "Start runs"]),
    ("/operators", None, ["Make current", "Deploy"]),
    ("/operators", None, ["Upgrade open flows…", "Upgrade"]),
    ("/nodes", LOOK, ["Drain", "Drain node"]),
    ("/nodes", LOOK, ["Crash", "Crash node"]),
]
ANSWERS = {"Tasks to redo": "price", "Name": "other", "From": ago(2 * 86_400)}
REPLY = {"run": "r1", "runs": [], "flows": [], "purged": 0, "reply": 1, "line": "ok"}


def is_change(request):
    body = request.method == "POST" and request.post_data_json
    return body is not False and not body.get("dry_run") and not body.get("line", "").startswith(("nodes", "output"))


@slow
@pytest.mark.parametrize("gesture", [double_enter, double_click])
def test_every_action_is_sent_once_and_passes_no_dialog(world, page, gesture):
    """The changes are answered at once and not carried out, so that each control stays where it could act again."""
    changes = []

    def answer(route):
        if not is_change(route.request):
            return route.continue_()
        changes.append(route.request.url)
        return route.fulfill(json=REPLY)

    page.route("**/v1/**", answer)
    for path, first, names in ACTIONS:
        changes.clear()
        page.goto(path.format(**vars(world)))
        if first == ALL:
            page.get_by_text(re.compile(r"^1 of \d+ runs")).wait_for()
        if first:
            page.get_by_label(first).click()
        for at, name in enumerate(names):
            assert changes == [], (path, name)
            place = page.get_by_role("dialog") if at else page.locator("main")
            control = place.get_by_role("button", name=re.compile(rf"^{name}( \(1\))?$")).first
            expect(control).to_be_enabled()
            for label, text in ANSWERS.items() if at else ():
                for field in place.get_by_label(label).all():
                    field.fill(text)
            for box in place.get_by_label("Include cancelled runs").all():
                box.check()
            gesture(page, control)
        page.wait_for_timeout(200)
        assert (len(changes), page.get_by_role("dialog").count()) == (1, 0), (path, names)
