"""A change to fewer storage nodes that was interrupted after it had set a directory aside."""

import shutil

import pytest

from dida.errors import UserError
from dida.storage.disk import archive, shrinking
from dida.storage.disk.folder import put_aside, storage_folders


def shrink(data):
    shrinking.shrink(data, 1, None, True, print)


@pytest.fixture
def data(tmp_path):
    def interrupt(folder, why):
        put_aside(folder, why)
        raise KeyboardInterrupt

    archive.create(tmp_path / "s2", "s2", 2, "original")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shrinking, "put_aside", interrupt)
        with pytest.raises(KeyboardInterrupt):
            shrink(tmp_path)
    return tmp_path


def test_the_next_start_completes_it(data):
    shrink(data)
    assert sorted(each.name for each in data.iterdir()) == ["s1", "s2.old-1"]
    assert "original" in archive.show(data / "s1")["node"]


def test_a_directory_that_was_restored_meanwhile_is_kept(data):
    archive.create(data / "s1", "s1", 1, "restored")
    shrink(data)
    assert "restored" in archive.show(data / "s1")["node"]


def test_a_missing_staged_copy_is_reported(data):
    shutil.rmtree(data / "s1.shrinking")
    with pytest.raises(UserError, match="put it back"):
        shrink(data)
    assert not storage_folders(data)


def test_a_system_without_records_is_not_told_that_nothing_is_kept(tmp_path):
    lines = []
    archive.create(tmp_path / "s2", "s2", 2, "original")
    shrinking.prepare_founding(tmp_path, "original", lines.append)
    assert [line.partition(";")[0] for line in lines] == ["all runs are kept, from s2"]
