"""How a map's items are found, and what it says about errors, open runs and paths."""

import copy
import sys
from pathlib import Path

import pytest

import dida
from dida.client.sending import map_notices

pytestmark = pytest.mark.usefixtures("dida_client")
TWENTY = {f"tag{number}": "x" for number in range(20)}


@dida.task(retries=0)
def parse(text: str) -> float:
    return float(text)


@dida.task
def name_of(path: Path) -> str:
    return path.name


@dida.flow
async def nap(flow: dida.Flow, seconds: int) -> None:
    flow.tag(TWENTY)
    if seconds < 0:
        raise dida.NonRetryable("negative")
    await flow.sleep(seconds)


def tags_of(client, **filters):
    return [run["tags"] for run in client.runs(**filters).runs]


@pytest.mark.parametrize("durable", [True, False])
def test_items_are_found_by_the_key_of_their_map(dida_client, durable):
    list(parse.options(key="march", durable=durable).map(["1", "2"]))
    list(parse.options(key="april", durable=durable).map(["1"]))
    assert tags_of(dida_client, tags={"map": "march"}) == [{"map": "march"}] * 2


def test_each_map_without_a_key_has_its_own_id(dida_client):
    for _ in range(2):
        list(parse.map(["1", "2"]))
    assert len({tags["map"] for tags in tags_of(dida_client)}) == 2


def test_the_tag_gives_way_to_the_users_own(dida_client):
    list(parse.options(key="march", tags={"map": "of Europe"}).map(["1"]))
    assert tags_of(dida_client) == [{"map": "of Europe"}]
    assert tags_of(dida_client, tags={"map": "march"}) == []


def test_the_tag_takes_none_of_the_twenty_places(dida_client):
    list(parse.options(key="a", tags=TWENTY).map(["1"]))
    list(nap.options(key="b").map([1]))
    assert tags_of(dida_client) == [TWENTY | {"map": "b"}, TWENTY | {"map": "a"}]


def test_a_failure_names_its_item_and_its_call_and_keeps_its_reason():
    with pytest.raises(dida.RunFailed) as caught:
        list(parse.map(["1", "2", "three"]))
    error = copy.copy(caught.value)
    assert str(error) == f"item 2 of parse.map, parse('three'): {error.outcome.id} failed: {error.reason}"
    assert error.reason.startswith("parse at position 0 on ")


def test_the_call_of_a_sensitive_item_is_not_shown():
    @dida.task(sensitive=True, retries=0)
    def log_in(password: str) -> None:
        raise ValueError

    [error] = log_in.map(["hunter2"], return_exceptions=True)
    assert str(error).startswith("item 0 of log_in.map: ")
    assert "hunter2" not in str(error)


def test_an_argument_whose_name_looks_secret_is_masked_in_the_error():
    @dida.task(retries=0)
    def log_in(user: str, password: str) -> None:
        raise ValueError

    @dida.task(retries=0)
    def verify(token: str) -> None:
        raise ValueError

    [error] = log_in.map(["ada"], ["hunter2"], return_exceptions=True)
    assert str(error).startswith("item 0 of log_in.map, log_in(user='ada', password=***): ")
    [error] = verify.map(["hunter2"], return_exceptions=True)
    assert str(error).startswith("item 0 of verify.map, verify(***): ")


def test_a_long_secret_leaves_room_for_the_arguments_behind_it():
    @dida.task(retries=0)
    def fetch(token: str, page: int) -> None:
        raise ValueError

    [error] = fetch.map(["x" * map_notices.MAX_SHOWN_ARGUMENT_CHARACTERS], [7], return_exceptions=True)
    assert str(error).startswith("item 0 of fetch.map, fetch(token=***, page=7): ")


def leave_by_break(results):
    for _ in results():
        break


def leave_by_closing(results):
    next(kept := results())
    kept.close()
    return kept


@pytest.mark.parametrize("leave", [leave_by_break, leave_by_closing])
def test_a_map_that_is_left_says_how_to_stop_its_runs(caplog, leave):
    kept = leave(lambda: nap.options(key="it's march").map([1, 100, 100]))
    [message] = caplog.messages
    assert message.endswith("""2 runs were open, which go on: dida cancel --tag 'map=it'"'"'s march' stops them""")
    del kept
    assert len(caplog.messages) == 1


def test_a_map_that_fails_says_so_at_once_and_one_that_ends_says_nothing(caplog):
    list(nap.map([1, 2]))
    assert caplog.messages == []

    results = nap.map([-1, 5000])
    with pytest.raises(dida.RunFailed):
        list(results)
    assert "1 run was open, which goes on: dida cancel --tag map=" in caplog.messages[-1]


def test_the_warning_for_an_unread_map_names_the_callers_line():
    line = sys._getframe().f_lineno + 2
    with pytest.warns(dida.DidaWarning) as caught:
        parse.map(["1"])
    assert f"({__file__}, line {line})" in str(caught[0].message)


@pytest.mark.parametrize(("directory", "path", "warnings"), [("sub", "a", 1), (".", "a", 0), ("sub", "/a", 0)], ids=str)
def test_a_relative_path_outside_the_projects_directory_is_logged_once(
    caplog, monkeypatch, tmp_path, directory, path, warnings
):
    (tmp_path / "sub").mkdir()
    monkeypatch.setattr(map_notices, "project_near", lambda directory: tmp_path)
    monkeypatch.chdir(tmp_path / directory)
    assert list(name_of.map([Path(path)] * 3)) == ["a"] * 3
    assert sum("relative Path" in message for message in caplog.messages) == warnings


def test_the_reference_of_a_large_argument_is_not_shown_as_its_value():
    [error] = parse.map(["x" * 2 * 2**20], return_exceptions=True)
    assert str(error).startswith("item 0 of parse.map: ")


def test_a_map_with_its_users_own_tag_map_recommends_no_cancellation(caplog):
    leave_by_break(lambda: nap.options(key="march", tags={"map": "europe"}).map([1, 100, 100]))
    message = caplog.messages[-1]
    assert "2 runs were open" in message
    assert "cancel" not in message
