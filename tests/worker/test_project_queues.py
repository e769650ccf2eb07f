"""A worker reports the `[queues]` that came with its code."""

import pytest

from dida.worker.server.project_queues import ProjectQueues


def test_saving_the_file_changes_no_limit_until_the_code_changes(tmp_path):
    (config := tmp_path / "dida.toml").write_text("")
    queues = ProjectQueues(str(config))
    assert queues.for_code(["old"], []) == ()

    config.write_text("[queues.default]\nconcurrency = 1\n")
    assert queues.for_code(["old"], []) == ()
    assert [each.concurrency for each in queues.for_code(["old", "new"], [])] == [1]

    config.write_text("[queues")
    assert [each.concurrency for each in queues.for_code(["old", "new"], ["mail"])] == [1]


def limits_after(tmp_path, *texts):
    """Return the concurrencies that unchanged code reports after these versions of the file. None deletes it."""
    config = tmp_path / "dida.toml"
    queues = ProjectQueues(str(config))
    for text in texts:
        if text is None:
            config.unlink()
        else:
            config.write_text(text)
        reported = queues.for_code(["send"], [])
    return [each.concurrency for each in reported if any(each.limits)]


EMPTY = "[queues.mail]\n"
ONE = EMPTY + "concurrency = 1\n"
TWO = EMPTY + "concurrency = 2\n"


@pytest.mark.parametrize(
    ("text", "limits"), [("", []), (EMPTY, []), (ONE, [1]), (TWO, [2]), ("[queues", [1]), (None, [1])]
)
def test_reported_limits_follow_their_table_while_the_file_is_valid(tmp_path, text, limits):
    assert limits_after(tmp_path, ONE, text) == limits


@pytest.mark.parametrize("before", [[EMPTY], [ONE, ""], [ONE, EMPTY]])
def test_saving_the_file_limits_no_queue_that_may_exist_without_limits(tmp_path, before):
    assert limits_after(tmp_path, *before, TWO) == []


def test_a_corrected_typo_gives_a_new_queue_its_limits(tmp_path):
    assert limits_after(tmp_path, ONE.replace("concurrency", "concurency"), ONE) == limits_after(tmp_path, ONE) != []
