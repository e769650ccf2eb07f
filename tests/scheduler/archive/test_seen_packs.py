"""The marks of the packs whose runs an archive has."""

from contextlib import closing

import pytest

from dida.scheduler.archive import history
from tools.harness.history import order

NOW = 1.8e9


@pytest.fixture
def archive(tmp_path):
    with closing(history.Archive(tmp_path, 1000, 10 * history.BYTES_PER_MARK)) as made:
        made.open()
        yield made


def pages(archive):
    found = [archive.changes("other", {})]
    while found[-1]["more"]:
        found.append(archive.changes("other", {archive.name: found[-1]["cursor"]}))
    return [(len(page["entries"]), page.get("packs", [])) for page in found]


def test_a_mark_is_copied_only_after_the_entries_before_it(archive, monkeypatch):
    monkeypatch.setattr(history, "PAGE_BYTES", 1)
    archive.put([order(0, NOW), order(1, NOW)])
    archive.mark_packs([7], archive.name)
    archive.put([order(2, NOW)])
    archive.mark_packs([7, -8], archive.name)
    assert pages(archive) == [(1, []), (1, []), (1, [7]), (0, [-8])]


def test_a_page_has_a_bounded_number_of_marks(archive, monkeypatch):
    monkeypatch.setattr(history, "MARKS_PER_PAGE", 2)
    archive.mark_packs([5, 4, 3], archive.name)
    archive.put([order(0, NOW)])
    assert pages(archive) == [(0, [5, 4]), (1, [3])]


def test_a_known_mark_is_not_sent_around_again(archive):
    archive.mark_packs([1], archive.name)
    cursor = archive.changes("other", {})["cursor"]
    archive.mark_packs([1], archive.name)
    page = archive.changes("other", {archive.name: cursor})
    assert (page["cursor"], page.get("packs")) == (cursor, None)


def test_only_the_newest_marks_are_kept(archive, monkeypatch):
    archive.mark_packs([*range(12)], archive.name)
    assert archive.unseen_packs([*range(13)]) == [0, 1, 12]
    monkeypatch.setattr(history, "MAX_MARKS", 2)
    archive.mark_packs([12], archive.name)
    assert archive.unseen_packs([10, 11, 12]) == [10]
