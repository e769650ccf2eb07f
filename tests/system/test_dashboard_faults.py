"""The dashboard does no harm by a slip, shows what is true, sends what was typed, and can be read, in Chromium."""

import re
from datetime import date

import pytest
from playwright.sync_api import expect

from tests.support import dashboard
from tests.support.dashboard import MARKS, button, node, running, start
from tools.harness.nodes import until

pytestmark = MARKS
slow = pytest.mark.release


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with running(tmp_path_factory.mktemp("faults")) as found:
        yield found


d, page = dashboard.d, dashboard.page


def failed(d, why="", **options):
    run = d.options(durable=True, **options).submit("fail", why)
    assert run.outcome().state == "failed"
    return run


def click_again(page, target):
    """Click an element, as the second half of a double click does."""
    box = target.bounding_box()
    page.mouse.move(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)


def lose_reply(page, pattern):
    page.route(pattern, lambda route: (route.fetch(), route.abort()), times=1)


# --- slips


def test_a_double_click_does_not_crash_a_node(system, page):
    pid = node(system, "s1")["pid"]
    page.goto("/nodes")
    button(page, "Look at s1").click()
    button(page, "Crash").click()
    expect(page.get_by_role("dialog")).to_contain_text("No other storage node is ready")
    click_again(page, button(page, "Crash node"))
    button(page, "Close").click()
    assert node(system, "s1")["pid"] == pid


@pytest.mark.parametrize("are_included", [False, pytest.param(True, marks=slow)])
def test_cancelled_runs_are_retried_only_if_asked_for(d, page, are_included):
    cancelled = [d.options(delay="1h").submit("greet") for _ in range(3)]
    assert all(run.cancel() for run in cancelled)
    failed(d)
    page.goto("/runs")
    page.get_by_text("4 of 4 runs").wait_for()
    page.get_by_label("Choose all").check()
    button(page, "Retry chosen runs (4)").click()
    expect(page.get_by_role("dialog")).to_contain_text("3 runs had been cancelled")
    page.get_by_label("Include cancelled runs").set_checked(are_included)
    button(page, "Retry").click()
    page.get_by_text("Retried 4 runs." if are_included else "Retried 1 run.").wait_for()
    assert {run.status()["phase"] for run in cancelled} == {"queued" if are_included else "cancelled"}


@slow
def test_a_selection_outlasts_a_closed_dialog(d, page):
    run = d.options(delay="1h").submit("greet")
    page.goto("/runs")
    page.get_by_label(f"Choose {run.id}").check()
    button(page, "Cancel chosen runs (1)").click()
    button(page, "Close").click()
    expect(button(page, "Cancel chosen runs (1)")).to_be_enabled()
    assert run.status()["phase"] == "queued"


def test_an_unreadable_tag_matches_nothing(d, page):
    failed(d, tags={"customer": "7", "city": "New York"})
    failed(d)
    page.goto("/runs")
    for text in ("customer = 7", "customer", " customer=7, city = New York,", "customer:7", "x customer=7"):
        page.get_by_label("Tags").fill(text)
        is_readable = text.strip().startswith("customer") and "=" in text
        page.get_by_text("1 of 1 run" if is_readable else "Write each tag as name=value").wait_for()
        expect(page.locator(".rows .row")).to_have_count(int(is_readable))


@slow
def test_the_second_click_on_a_dialog_follows_no_link(d, page):
    d.set_schedule("twice", "", ["greet"], every="1d")
    page.goto("/schedules")
    button(page, "Run now: twice").click()
    button(page, "Start run").click()
    click_again(page, page.get_by_role("link", name="twice"))
    page.get_by_text("Started run").wait_for()
    assert page.url.endswith("/schedules")
    d.delete_schedule("twice")


@slow
def test_going_back_closes_a_dialog(d, page):
    run = d.options(delay="1h").submit("greet")
    page.goto("/runs")
    page.get_by_role("link", name=run.id).click()
    button(page, "Cancel").click()
    page.get_by_role("dialog").wait_for()
    page.go_back()
    expect(page.get_by_role("dialog")).to_have_count(0)


@slow
def test_a_wait_for_a_signal_offers_no_request(d, page):
    page.goto(f"/runs/{d.submit('approval').id}")
    expect(page.locator("[data-key=wait] button")).to_have_text(["Send signal"])


# --- truth


def test_a_pause_is_not_replayed_after_a_lost_reply(d, page):
    d.set_queue("lossy")
    page.goto("/queues")
    lose_reply(page, "**/pause")
    button(page, "Pause lossy").click()
    button(page, "Resume lossy").wait_for()
    d.resume_queue("lossy")
    button(page, "Pause lossy").click()
    button(page, "Resume lossy").wait_for()


@slow
def test_a_schedule_runs_again_once_the_page_has_shown_the_unanswered_run(d, page):
    d.set_schedule("lossy", "", ["greet"], every="1d")
    page.goto("/schedules")
    lose_reply(page, "**/lossy/run")
    for _ in range(2):
        button(page, "Run now: lossy").click()
        button(page, "Start run").click()
        expect(page.get_by_role("row", name="lossy")).to_contain_text("done")
    page.get_by_text("Started run").wait_for()
    assert len(d.runs(application="lossy").runs) == 2
    d.delete_schedule("lossy")


def test_a_repeated_start_takes_effect_once(d, page):
    page.goto("/start?operator=greet")
    lose_reply(page, "**/v1/runs")
    button(page, "Start run").click()
    page.get_by_text("may still have taken effect").wait_for()
    assert [start(page, d).id] == [each.run for each in d.runs().runs]


@slow
def test_recent_failures_refill(d, page, tmp_path):
    old = failed(d)
    page.goto("/")
    recent = page.locator("[data-key='Recent failures']")
    expect(recent).to_contain_text(old.id)
    runs = [d.options(durable=True).submit("upload", f"{tmp_path}/file") for _ in range(6)]
    assert {run.outcome().state for run in runs} == {"failed"}
    expect(recent).not_to_contain_text(old.id)
    (tmp_path / "file").touch()
    for run in runs:
        run.retry().result()
    expect(recent.get_by_role("row")).to_have_count(2)
    expect(recent).to_contain_text(old.id)


@slow
def test_an_action_refreshes_the_table_under_the_pointer(d, page, tmp_path):
    run = d.options(durable=True).submit("upload", f"{tmp_path}/file")
    assert run.outcome().state == "failed"
    (tmp_path / "file").touch()
    page.goto("/failures")
    button(page, "Retry all").click()
    page.get_by_role("dialog").wait_for()
    box = page.locator("td a.id").bounding_box()
    page.mouse.move(box["x"] + 5, box["y"] + 5)
    button(page, "Retry").press("Enter")
    page.get_by_text("No run of this period has failed.").wait_for()


@slow
def test_a_step_in_backoff_on_its_worker_is_waiting(d, page):
    page.goto("/start?operator=back_off")
    run = start(page, d)
    expect(page.locator("[data-key=state]")).to_contain_text("waiting")
    expect(page.locator("[data-key=wait]")).to_contain_text(re.compile(r"next attempt, at .*\d\d:\d\d:\d\d"))
    page.goto("/runs")
    expect(page.get_by_role("row", name=run.id)).to_contain_text("waiting")


@slow
def test_only_matching_runs_count_as_new(d, page):
    run = failed(d)
    page.goto("/runs?state=failed")
    page.get_by_role("link", name=run.id).hover()
    for _ in range(4):
        d.call("greet")
    failed(d)
    button(page, "1 new").wait_for()


@pytest.mark.parametrize("path", ["/runs", pytest.param("/", marks=slow), pytest.param("/runs/{}", marks=slow)])
def test_a_deleted_run_goes(d, page, path):
    run = failed(d, "private")
    page.goto(path.format(run.id))
    page.get_by_text("live", exact=True).wait_for()
    page.get_by_text("private").first.hover()
    d.delete_runs(run.id)
    expect(page.locator("main")).not_to_contain_text("private")


@slow
def test_another_year_is_shown(d, page):
    d.set_schedule("yearly", "", ["greet"], cron="0 0 1 1 *")
    page.goto("/schedules")
    page.clock.set_fixed_time(date(2001, 1, 2).isoformat())
    page.route("**/v1/**", lambda route: route.fulfill(json=route.fetch().json()))  # without the gateway's time
    expect(page.get_by_role("row", name="yearly").locator("[data-label='next run']")).to_contain_text(
        re.compile(r", 20\d\d, ")
    )
    page.unroute_all(behavior="ignoreErrors")
    d.delete_schedule("yearly")


@slow
def test_a_rate_is_shown_as_it_was_written(d, page):
    rates = ("100/m", "1/h", "5/s", "7/d")
    for number, rate in enumerate(rates):
        d.set_queue(f"paced{number}", rate=rate)
    page.goto("/queues")
    expect(page.get_by_role("row", name="paced").locator("[data-label=limits]")).to_have_text(list(rates))


# --- input


def test_an_empty_field_gives_the_default(d, page):
    page.goto("/start?operator=greet")
    first = start(page, d)
    assert first.value() == "hello world"
    page.goto(f"/start?like={first.id}")
    assert start(page, d).value() == "hello world"
    page.goto("/start?operator=greet")
    page.get_by_label("Empty text").check()
    assert start(page, d).value() == "hello "


def test_running_again_copies_tags(d, page):
    first = failed(d, "x", tags={"customer": "7", "city": "a, b=c"})
    page.goto(f"/start?like={first.id}")
    assert start(page, d).status()["tags"] == {"customer": "7", "city": "a, b=c"}
    page.goto(f"/start?like={first.id}")
    page.get_by_label("Tags").fill("customer = 8, sum=a=b")
    assert start(page, d).status()["tags"] == {"customer": "8", "sum": "a=b"}


def test_both_views_have_the_same_input(d, page):
    first = d.submit("describe", text="two\nlines", limit=None, title="", sizes=[2**53 + 1])
    page.goto(f"/start?like={first.id}")
    raw = page.get_by_label("Edit as raw text")
    text = page.get_by_label("Input").input_value()
    raw.uncheck()
    expect(page.locator("[data-key=text] textarea")).to_have_value("two\nlines")
    raw.check()
    expect(page.get_by_label("Input")).to_have_value(text)
    raw.uncheck()
    page.get_by_label("day").fill("2030-01-02")
    assert start(page, d).value() == repr(("two\nlines", None, "", [2**53 + 1], "2030-01-02"))


@slow
def test_raw_text_that_fits_no_field_stays_and_is_sent(d, page):
    page.goto("/start?operator=describe")
    page.get_by_label("Edit as raw text").check()
    page.get_by_label("Input").fill('{"text": 1, "other": 2}')
    page.get_by_label("Edit as raw text").click()
    page.get_by_text("The fields cannot show this input").wait_for()
    assert start(page, d).status()["input"] == '{"text": 1, "other": 2}'


@slow
@pytest.mark.parametrize("text", ["", "two\nlines"])
def test_any_text_and_none_can_be_entered(d, page, text):
    page.goto("/start?operator=describe")
    page.get_by_label("text text").fill(text)
    page.locator("[data-key=limit]").get_by_label("None").check()
    assert start(page, d).value() == repr((text, None, "none", None, None))


def test_a_value_of_the_wrong_type_is_refused_at_its_field(d, page):
    page.goto("/start?operator=describe")
    page.get_by_label("sizes").fill('[1,"x"]')
    page.get_by_label("day").fill("2030-02-30")
    button(page, "Start run").click()
    expect(page.locator("[data-key=sizes]")).to_contain_text("Expected an integer at [1].")
    expect(page.locator("[data-key=day]")).to_contain_text("Expected a date")
    assert not d.runs().runs


# --- reading


@pytest.mark.parametrize("is_durable", [True, pytest.param(False, marks=slow)])
def test_the_log_marks_attempts(d, page, is_durable):
    (run := d.options(durable=is_durable).submit("fetch")).result()
    page.goto(f"/runs/{run.id}")
    expect(page.locator(".attempt")).to_have_text(["Attempt 1 of fetch", "Attempt 2 of fetch"])


@slow
def test_an_earlier_error_keeps_its_cause(d, page):
    (run := d.submit("fetch")).result()
    page.goto(f"/runs/{run.id}")
    expect(page.locator("[data-key='Earlier attempts']")).to_contain_text(re.compile("Max retries.*Connection refused"))


def test_a_masked_value_says_why_and_can_be_revealed(d, page):
    (run := d.submit("complete", prompt="hi", max_tokens=987654)).result()
    page.goto(f"/runs/{run.id}")
    page.get_by_text("whose name looks secret").wait_for()
    assert "98765" not in page.content()
    button(page, "Reveal").click()
    expect(page.locator("[data-key=summary]")).to_contain_text(re.compile("987654.*987655"))
    page.get_by_role("link", name="Runs").click()
    page.get_by_role("link", name=run.id).click()
    button(page, "Reveal").wait_for()
    assert "98765" not in page.content()


@slow
@pytest.mark.parametrize("count", [9, 210])
def test_workflows_that_wait_for_a_person_come_first(d, page, count):
    flows = [d.submit("approval") for _ in range(3)]
    for _ in range(count):
        d.options(durable=True).submit("back_off")
    until("all wait", lambda: len(d.runs(phase="waiting", limit=1000).runs) == count + 3, 60)
    page.goto("/")
    shown = page.locator("[data-key='In progress']")
    expect(shown.locator("tr:nth-child(-n+3) a.id")).to_have_text([flow.id for flow in flows])
    expect(shown).to_contain_text("1 more" if count == 9 else re.compile(r"At least \d+ more"))


@slow
def test_an_unread_signal_is_shown(d, page):
    (run := d.submit("delegate")).signal("approved", True)
    page.goto(f"/runs/{run.id}")
    page.get_by_text("Signal approved received, not read").wait_for()


@slow
def test_a_large_record_is_cut_in_the_list_and_exact_on_its_page(d, page):
    d.storage.write("large", value := "one  line\n" * 50_000)
    page.goto("/records?prefix=large")
    link = page.get_by_role("link", name="large")
    link.wait_for()
    assert page.evaluate("document.body.scrollHeight") < 1000
    link.click()
    assert page.locator("[data-label=value] pre").inner_text() == value


@slow
def test_a_record_says_that_older_versions_are_missing(d, page):
    d.storage.write("busy", "1")
    page.goto("/records/busy")
    page.get_by_text("Older versions are not shown").wait_for()


@slow
def test_an_unknown_run_is_explained_and_not_polled(page):
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    page.clock.install()
    page.goto("/runs/r999999-unknownunknown")
    expect(page.get_by_role("alert")).to_contain_text("There is no run r999999-unknownunknown.")
    page.clock.run_for(10_000)
    page.evaluate("fetch('/v1/me')")
    assert len([url for url in asked if "/v1/runs/r999999" in url]) == 1
