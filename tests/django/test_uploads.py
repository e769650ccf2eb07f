"""Loading a deployment guards Django's file storages, and loading the working tree does not."""

import subprocess
import sys

import pytest

from tests.support.apps import write

pytestmark = pytest.mark.system

SAVE = """
import sys
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from dida.errors import UserError
from dida.protocols.wire.app import App
from dida.worker.runner.code.app import AppCode
AppCode(".", App(path=(".",), django="settings"), deployed=sys.argv[1] == "True").load()
try:
    default_storage.save("upload", ContentFile(b""))
except UserError as problem:
    print(problem)
"""


@pytest.mark.parametrize("is_deployed", [True, False])
def test_an_upload_beside_the_code_is_refused_only_in_a_deployment(tmp_path, is_deployed):
    write(tmp_path, {"settings.py": "import pathlib\nMEDIA_ROOT = pathlib.Path(__file__).resolve().parent / 'media'"})
    saved = subprocess.run(
        [sys.executable, "-c", SAVE, str(is_deployed)], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert ("set MEDIA_ROOT" in saved.stdout) == is_deployed
    assert (tmp_path / "media/upload").exists() != is_deployed
