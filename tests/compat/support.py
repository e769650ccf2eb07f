"""What the tests of stored formats share."""

import shutil
import tarfile

from tests.support.manual import Place
from tools.harness.nodes import free_port


def unpack(sample, source, tmp_path):
    """Copy a sample's project, with its data or its backups."""
    shutil.copytree(sample / "project", tmp_path, dirs_exist_ok=True)
    with tarfile.open(sample / "data.tar.gz") as packed:
        for member in packed:
            if member.name.startswith(source) or "/" not in member.name:  # the latter are the application's files
                (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / member.name).write_bytes(packed.extractfile(member).read())


def run_on_sample(sample, source, program, tmp_path):
    """Start a system on a sample's data or backups, and return the output of a program."""
    unpack(sample, source, tmp_path)
    (tmp_path / "open").touch()
    (tmp_path / "finish.py").write_text(program)
    place = Place(tmp_path)
    if source == "backups":
        assert "is verified" in place.shell("dida backup verify backups --rehearse")
        place.shell("dida recover backups")
    place.shell(f"dida up --detach --ports {free_port()} --http {free_port()}")
    try:
        return place.shell("python finish.py")
    finally:
        place.shell("dida down")
