"""The test client remembers where operators are, but notices every change."""

import sys
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from dida.errors import DidaError
from dida.testing import local_client
from tests.support.apps import write

SOURCE = """
import dida

WORD = {word!r}

@dida.operator
def {name}(ctx) -> str:
    return WORD
"""


def test_a_module_comes_first_for_as_long_as_the_test_has_it_imported(tmp_path, monkeypatch):
    write(tmp_path, {"words.py": SOURCE.format(word="file", name="say")})
    with local_client(str(tmp_path)) as d:
        assert d.call("say") == "file"
        for word in ("patched", "imported again"):
            module = module_from_spec(spec_from_file_location("words", tmp_path / "words.py"))
            module.__spec__.loader.exec_module(module)
            module.WORD = word
            monkeypatch.setitem(sys.modules, "words", module)
            assert d.call("say") == word
        del sys.modules["words"]
        assert d.call("say") == "file"
        sys.modules["words"] = module


def test_a_changed_file_is_read_again(tmp_path):
    with local_client(str(tmp_path)) as d:
        for name in ("say", "whisper"):
            write(tmp_path, {"words.py": SOURCE.format(word=name, name=name)})
            assert d.call(name) == name


def test_a_relative_folder_follows_the_working_directory(tmp_path, monkeypatch):
    for word in ("here", "there"):
        monkeypatch.chdir(write(tmp_path / word, {"steps/words.py": SOURCE.format(word=word, name="say")}))
        with local_client("steps") as d:
            assert d.call("say") == word


def test_a_project_without_an_application_or_a_folder_is_advised_to_run_init(tmp_path):
    with local_client(folder=str(tmp_path / "operators")) as d, pytest.raises(DidaError, match="run dida init"):
        d.call("absent")
