"""The dashboard's forms send what a task would get from Python, or refuse it beside its field, in Chromium."""

import pytest
from playwright.sync_api import expect

from tests.support import dashboard
from tests.support.dashboard import MARKS, button, running, start

pytestmark = MARKS
slow = pytest.mark.release


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with running(tmp_path_factory.mktemp("form"), modules=("dashboard_operators.py", "repair_operators.py")) as found:
        yield found


d, page = dashboard.d, dashboard.page


def field(page, name):
    return page.locator(f"[data-key={name}]")


def test_a_blank_dataclass_gives_its_default(d, page):
    page.goto("/start?operator=ship")
    assert start(page, d).value() == "Address(city='X', floor=0)"
    page.goto("/start?operator=ship")
    page.get_by_label("floor").fill("2")
    expect(page.locator("textarea:invalid")).to_have_count(1)
    page.get_by_label("city").fill("Y")
    assert start(page, d).value() == "Address(city='Y', floor=2)"


@slow
def test_a_decimal_of_pydantic_is_checked_and_keeps_its_digits(d, page):
    page.goto("/start?operator=tip")
    for text, problem in (("", "fill out"), ("-1", "more than 0"), ("1.234", "2 decimal places"), ("abc", "a number")):
        page.get_by_label("amount").fill(text)
        button(page, "Start run").click()
        expect(field(page, "amount").locator(".failed")).to_contain_text(problem)
    page.get_by_label("amount").fill("1.10")
    assert start(page, d).value() == "1.10"


@slow
@pytest.mark.parametrize(
    ("name", "text", "got"),
    [
        ("when", "2027-01-08", "2027-01-08 00:00:00"),
        ("when", "2027-01-08T09:30", "2027-01-08 09:30:00"),
        ("zoned", "2027-01-08 09:30+01:00", "2027-01-08 09:30:00+01:00"),
        ("amount", "0.10", "0.10"),
        ("span", "PT10M", "0:10:00"),
    ],
)
def test_a_value_arrives_as_it_was_meant(d, page, name, text, got):
    page.goto("/start?operator=plan")
    field(page, name).get_by_role("textbox").fill(text)
    assert start(page, d).value() == got


def test_an_invalid_value_is_refused_beside_its_field(d, page):
    cases = {
        "when": ("tomorrow", "a date-time such as"),
        "zoned": ("2027-01-08", "a time zone"),
        "amount": ("abc", "a decimal such as"),
        "span": ("10m", "a duration such as PT10M"),
        "seats": ("0", "at least 1"),
        "share": ("0", "more than 0"),
        "code": ("a", "a text that matches"),
        "stops": ('["2027-01-08"]', "a date-time such as 2030-12-31T12:00:00Z at [0]"),
    }
    page.goto("/start?operator=plan")
    for name, (text, _) in cases.items():
        field(page, name).get_by_role("textbox").fill(text)
    button(page, "Start run").click()
    for name, (_, expected) in cases.items():
        expect(field(page, name)).to_contain_text(f"Expected {expected}")
    assert d.runs().runs == []


@slow
def test_a_value_at_its_limit_is_accepted(d, page):
    page.goto("/start?operator=plan")
    for name, text in {"seats": "1", "stops": '["2027-01-08T09:30:00"]'}.items():
        field(page, name).get_by_role("textbox").fill(text)
    assert start(page, d).value() == "[datetime.datetime(2027, 1, 8, 9, 30)]"


@slow
def test_an_only_parameter_has_its_name_and_its_checks(d, page):
    page.goto("/start?operator=remind")
    page.get_by_label("when").fill("2027-01-08 12:00")
    assert start(page, d).value() == "2027-01-08T12:00:00"
    page.goto("/start?operator=rename")
    page.get_by_label("name", exact=True).fill("🐍")
    button(page, "Start run").click()
    page.get_by_text("Expected at least 2 characters.").wait_for()


@slow
def test_a_run_from_the_form_shows_no_key(d, page):
    page.goto("/start?operator=greet")
    start(page, d).value()
    expect(field(page, "summary")).to_contain_text("done")
    expect(field(page, "key")).to_have_count(0)


@slow
def test_refused_past_times_keep_their_form(d, page):
    d.set_schedule("nightly", "", ["approval"], cron="0 3 * * *", overlap="skip")
    page.goto("/schedules")
    button(page, "Run past times: nightly").click()
    page.get_by_label("From").fill("2026-01-05T00:00")
    page.get_by_label("Until").fill("2026-01-02T00:00")
    button(page, "Check").click()
    expect(page.get_by_role("dialog")).to_contain_text("after its end")
    expect(page.get_by_label("From")).to_have_value("2026-01-05T00:00")
    d.run_schedule("nightly")
    page.get_by_label("Until").fill("2026-01-07T00:00")
    button(page, "Check").click()
    expect(page.get_by_role("dialog")).to_contain_text("its overlap is skip")
