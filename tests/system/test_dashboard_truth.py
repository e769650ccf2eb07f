"""What the dashboard says of runs is true, in Chromium."""

import re
import shutil
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

import dida
from tests.console.support import REASONS
from tests.support.whole import Whole
from tools.harness.chromium import chromium
from tools.harness.nodes import until
from tools.harness.secured import SECURED

pytestmark = [
    pytest.mark.release,
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)"),
    pytest.mark.skipif(SECURED, reason="the browser has no certificate"),
]
CODE = """
import asyncio
import os
import time
import traceback
import dida

@dida.operator
def boom() -> None:
    raise ConnectionError("mail server down")

@dida.operator
def noisy() -> None:
    red = chr(27) + "[31m"
    print(red + "ringing" + chr(7))
    try:
        raise OSError(red + "no answer" + chr(7))
    except OSError as problem:
        traceback.print_exc()
        problem.add_note("exception class: builtins.OSError")  # as for a task of Django
        raise

@dida.operator(retries=1, backoff=600)
def patient() -> None:
    noisy()

@dida.operator
def refund() -> None:
    pass

@dida.operator(retries=1, backoff=0.01)
def flaky(ctx: dida.Context) -> None:
    if ctx.attempt == 1:
        raise TimeoutError("<b>no answer</b>")

@dida.operator(name="shop.notifications.tasks.email.send_order_confirmation_email")
def confirm() -> None:
    pass

@dida.operator(timeout=200)
async def export() -> None:
    await asyncio.sleep(200)

@dida.task
def stubborn(file: str) -> None:
    open(file, "w").close()
    while os.path.exists(file):
        time.sleep(0.05)

@dida.flow
async def report(flow) -> None:
    await flow.call(export)

@dida.flow
async def order(flow) -> None:
    flow.on_failure(refund)
    await flow.call(boom)

@dida.flow
async def remind(flow, times: int, fails: bool) -> None:
    for _ in range(times):
        try:
            await flow.signal("approval", bool, timeout=0.01)
        except TimeoutError:
            pass
    if fails:
        await flow.call(boom)

@dida.flow
async def till(flow) -> None:
    request = await flow.request("add", int)
    request.reply(request.value + 1)
"""
SLOW = {"timeout": 60_000}


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    whole = Whole(tmp_path_factory.mktemp("truth"), code=CODE)
    gateway, port = whole.start_gateway()
    try:
        with dida.connect(url := f"http://127.0.0.1:{port}") as d, chromium() as browser:
            until("the worker is known", d.operators)
            yield SimpleNamespace(d=d, url=url, page=browser.new_page(base_url=url), worker=whole.worker)
    finally:
        gateway.end()
        whole.end()


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def test_lists_of_failures_begin_with_the_exception(system):
    page = system.page
    system.d.submit("boom").outcome()
    for path in ("/", "/runs?state=failed"):
        page.goto(path)
        expect(page.get_by_text("ConnectionError: mail server down (boom, on w1)", exact=True)).to_be_visible(**SLOW)
    reorder = "async (reasons) => reasons.map((await import('/page/format.js')).exceptionFirst)"
    assert page.evaluate(reorder, [reason for reason, _ in REASONS]) == [shown for _, shown in REASONS]


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("key", [None, "order:7"])
def test_a_run_shows_its_key_but_not_the_id_of_its_request(system, key, durable):
    key = key and f"{durable}-{key}"
    run = system.d.options(key=key, durable=durable).submit("refund")
    system.page.goto(f"/runs/{run.id}")
    expect(system.page.locator("[data-key=summary]")).to_be_visible(**SLOW)
    assert system.page.locator("[data-key=key] dd").all_inner_texts() == ([key] if key else [])


@pytest.mark.parametrize(("times", "fails"), [(1, False), (51, False), (2, True)])
def test_the_timeout_of_a_signal_is_not_shown_as_a_failure(system, times, fails):
    run = system.d.submit("remind", times=times, fails=fails)
    run.outcome()
    system.page.goto(f"/runs/{run.id}")
    flow = system.page.locator("[data-key=Flow]")
    expect(flow).to_be_visible(**SLOW)
    assert "timed out" in flow.locator("td .state").first.inner_text()
    assert f"timed out {times}" in flow.locator(".chips").text_content()
    assert flow.locator(".failed").count() == (4 if fails else 0), "a share, a filter, a state and a bar"


def test_retry_now_ends_a_backoff(system):
    page = system.page
    run = system.d.options(durable=True).submit("patient")
    page.goto(f"/runs/{run.id}")
    log = page.locator("[data-key=Log]")
    expect(log).to_contain_text("OSError", **SLOW)
    button(page, "Retry now").click(**SLOW)
    assert run.outcome(60).state == "failed"
    expect(log.get_by_text("The traceback is shown above")).to_have_count(2, **SLOW)
    expect(button(page, "Retry now")).to_have_count(0)


@pytest.mark.parametrize("section", ["Log", "Printed"])
def test_output_and_traceback_are_shown_once_and_legibly(system, section):
    """What the run has stored is shown only if the log lacks it. The API keeps the original texts."""
    page = system.page
    run = system.d.options(durable=True).submit("noisy")
    run.outcome()
    if section == "Printed":
        page.route(f"**/{run.id}/logs", lambda route: route.fulfill(json={"lines": [], "cursor": "", "ended": True}))
    page.goto(f"/runs/{run.id}")
    expect(page.locator(f"[data-key={section}]")).to_contain_text("ringing", **SLOW)
    expect(page.locator("[data-key=Traceback]")).to_be_visible(**SLOW)
    text = page.locator("main").inner_text()
    counts = {"ringing": 1, r"ringing\u0007": 1, "most recent call": 1, "exception class": 0, "[31m": 0, "\a": 0}
    assert {part: text.count(part) for part in counts} == counts
    original = page.request.get(f"/v1/runs/{run.id}").json()
    assert "exception class" in original["traceback"] and "most recent call" in original["printed"]
    page.goto(f"/runs?text={run.id}")
    expect(page.get_by_role("row", name=run.id)).to_contain_text(r"OSError: no answer\u0007", **SLOW)


def test_the_total_is_that_of_the_filters_or_else_a_lower_bound(system):
    page = system.page
    runs = [system.d.options(tags={"batch": batch}, delay=200).submit("refund") for batch in "aab"]
    page.goto(f"/runs?tag=batch=a&state=scheduled&text={runs[0].id}")
    expect(page.get_by_text("1 of 2 runs", exact=True)).to_be_visible(**SLOW)
    one = {"state": "done", "operators": ["refund"], "input": "", "queue": "long", "start": 1, "ms": 1}
    listing = {"runs": [{**one, "run": f"r{number}"} for number in range(10_000)], "cursor": "more"}
    page.route(re.compile(r"v1/runs\?queue=long"), lambda route: route.fulfill(json=listing))
    page.goto("/runs?queue=long")
    expect(page.get_by_text("10,000 of at least 10,000 runs. Narrow the filters")).to_be_visible(**SLOW)
    for run in runs:
        run.cancel()


def test_a_cancelled_run_says_that_it_waits_for_its_code(system, tmp_path):
    page, file = system.page, tmp_path / "running"
    run = system.d.options(unique="stubborn").submit("stubborn", str(file))
    until("it has begun", file.exists)
    page.goto(f"/runs/{run.id}")
    expect(page.locator("[data-key=summary]")).to_be_visible(**SLOW)
    run.cancel()
    expect(page.locator("[data-key=wait]")).to_have_text("Waiting for its cancelled attempt to stop on w1", **SLOW)
    file.unlink()
    expect(page.locator("[data-key=wait]")).to_have_count(0, **SLOW)


def test_a_request_is_called_a_request(system):
    page = system.page
    run = system.d.submit("till")
    page.goto(f"/runs/{run.id}")
    expect(page.locator("[data-key=wait]")).to_contain_text("Waiting for request add", **SLOW)
    expect(page.get_by_role("row", name="add")).to_contain_text("request")
    expect(button(page, "Send signal")).to_have_count(0)
    page.get_by_label("Value of add").fill("1")
    page.keyboard.press("Enter")
    expect(page.locator("#notice")).to_contain_text("Reply to add: 2", **SLOW)


def test_retry_is_not_offered_for_a_flow_that_was_compensated(system):
    page = system.page
    run = system.d.submit("order")
    run.outcome()
    page.goto(f"/runs/{run.id}")
    expect(button(page, "Run again…")).to_be_visible(**SLOW)
    expect(button(page, "Retry")).to_have_count(0)
    expect(page.locator("[data-key=reason]")).to_contain_text("was compensated")
    page.goto("/runs?state=failed")
    expect(page.get_by_label(f"Choose {run.id}")).to_be_disabled(**SLOW)


def test_retry_is_offered_only_once_the_unique_key_is_free(system):
    page = system.page
    failed = system.d.options(unique="k").submit("boom")
    failed.outcome()
    holder = system.d.options(unique="k", delay=200).submit("boom")
    page.goto(f"/runs/{failed.id}")
    expect(button(page, "Run again…")).to_be_visible(**SLOW)
    expect(button(page, "Retry")).to_have_count(0)
    holder.cancel()
    expect(button(page, "Retry")).to_be_visible(**SLOW)


def test_the_runs_in_progress_are_the_sum_of_their_states(system):
    page = system.page
    runs = [system.d.submit("report"), system.d.submit("export"), system.d.options(delay=200).submit("boom")]
    until("the flow's call is running", lambda: runs[0].children().counts.get("running"))
    page.goto("/")
    chips = page.locator("section[data-key='In progress'] .chips a")
    expect(chips.first).to_be_visible(**SLOW)
    total = sum(int(text.split()[-1]) for text in chips.all_text_contents())
    expect(page.get_by_role("row", name="sc1")).to_be_visible(**SLOW)
    expect(page.locator("[data-key='in progress'] dd")).to_have_text(str(total), **SLOW)
    assert total >= len(runs)
    for run in runs:
        run.cancel()


def test_a_run_lists_its_earlier_attempts(system):
    run = system.d.submit("flaky")
    run.value()
    system.page.goto(f"/runs/{run.id}")
    expect(system.page.get_by_text("raised TimeoutError: <b>no answer</b>")).to_be_visible(**SLOW)


def test_a_laptop_shows_sixteen_runs_with_a_long_name_and_a_failure(system):
    for name in [*["refund"] * 20, "boom", "shop.notifications.tasks.email.send_order_confirmation_email"]:
        system.d.submit(name).outcome()
    page = system.page.context.browser.new_page(viewport={"width": 1280, "height": 800})
    page.goto(f"{system.url}/runs")
    expect(page.get_by_text("ConnectionError: mail server down (boom, on w1)").first).to_be_in_viewport(**SLOW)
    count = "rows => rows.filter((row) => row.getBoundingClientRect().bottom <= innerHeight).length"
    assert page.locator(".rows .row").evaluate_all(count) >= 16
    page.close()


def test_a_step_on_a_silent_or_dead_worker_is_not_running(system):
    """It kills the worker, so it is the last test."""
    page = system.page
    runs = [system.d.submit("export"), system.d.options(durable=True).submit("export"), system.d.submit("report")]

    def expect_state(state):
        for run in runs:
            page.goto(f"/runs/{run.id}")
            cell = page.get_by_role("row", name="export").locator("[data-label=state]")
            expect(cell).to_contain_text(re.compile(state), **SLOW)

    expect_state("running")
    system.worker.pause()
    try:
        expect_state("waiting")
    finally:
        system.worker.kill()
    until("the scheduler has noticed", lambda: runs[1].status().waiting_for)
    expect_state("waiting.*for a worker")
