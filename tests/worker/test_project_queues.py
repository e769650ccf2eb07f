"""A worker reports the `[queues]` that came with its code."""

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
