"""A release under another name, so that it and this code can get the very same objects in one process."""

import re
import subprocess
import sys
from contextlib import contextmanager
from io import BytesIO
from zipfile import ZipFile

import pytest

from tools.harness.nodes import ROOT

OLD = "released_dida"


@contextmanager
def released_package(commit, folder):
    """Yield the name under which the commit's package can be imported."""
    command = ["git", "archive", "--format=zip", "-0", f"--prefix={OLD}/", f"{commit}:dida"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"the git history lacks {commit}")

    with ZipFile(BytesIO(archive.stdout)) as source, ZipFile(folder / "old.zip", "w") as renamed:
        for name in source.namelist():
            if name.endswith("/__init__.py"):
                renamed.writestr(name, "")
            elif name.endswith(".py"):
                renamed.writestr(name, re.sub(r"from dida\b", f"from {OLD}", source.read(name).decode()))
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder / "old.zip")
        try:
            yield OLD
        finally:
            for name in [name for name in sys.modules if name.startswith(OLD)]:
                del sys.modules[name]
