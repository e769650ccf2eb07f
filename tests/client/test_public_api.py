"""What applications rely on: exports, error classes and types."""

import inspect
import json
import pickle  # noqa: TID251 - only what this test has pickled
import pydoc
import re
import shutil
import subprocess
import sys
from collections.abc import Awaitable
from pathlib import Path
from typing import get_type_hints

import pytest

import dida
from dida import errors
from dida.client import awaited, sync
from dida.client.outcomes import may_have_begun
from dida.client.sending.tasks import Enqueuer
from dida.functions.definition import Options

CODES = [code for name, code in vars(errors).items() if name.isupper() and isinstance(code, str)]


@pytest.mark.parametrize("code", CODES)
def test_each_code_has_a_class(code):
    kind = getattr(errors, code.title().replace("-", ""))
    assert type(dida.DidaError(code, "k")) is kind
    assert kind("k").code == code


def test_errors_survive_pickling():
    failed = dida.RunFailed(dida.Outcome("r1", "failed", "", "why", {"position": 1}))
    assert not isinstance(failed, dida.DidaError)
    coded = [dida.DidaError(code, "k", object={"a": 1}) for code in [*CODES, "from-a-later-release"]]
    for error in [failed, errors.UserError("text"), errors.Unreachable("text"), *coded]:
        copy = pickle.loads(pickle.dumps(error))
        assert isinstance(copy, dida.Error)
        assert (type(copy), str(copy), copy.args, vars(copy)) == (type(error), str(error), error.args, vars(error))


def test_a_refusal_is_not_a_lost_reply():
    assert not may_have_begun(dida.DidaError("unavailable", "no worker"))
    assert may_have_begun(errors.Unavailable("the connection broke"))


@pytest.mark.system
def test_the_exports_need_no_twisted():
    code = "import sys, dida.aio, dida.cli.main; from dida import *; assert 'twisted' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


@pytest.mark.system
@pytest.mark.parametrize(
    "checker",
    [
        pytest.param(("mypy", "--strict", "--follow-imports=silent"), marks=pytest.mark.release),
        ("pyright", "--pythonpath", sys.executable),
    ],
    ids=["mypy", "pyright"],
)
def test_an_application_passes_strict_type_checks(checker, tmp_path):
    shutil.copy(Path(__file__).with_name("typed_application.py"), tmp_path / "app.py")
    (tmp_path / "dida").symlink_to(Path(dida.__file__).parent)
    (tmp_path / "pyrightconfig.json").write_text(
        json.dumps({"typeCheckingMode": "strict", "reportUnnecessaryTypeIgnoreComment": "error"})
    )
    done = subprocess.run(
        [sys.executable, "-m", *checker, "app.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("method", "result"),
    [(sync.Run.result, dida.Outcome), (sync.Client.purge_queue, int), (awaited.Run.cancel, Awaitable[bool])],
)
def test_help_shows_what_a_method_returns_to_its_caller(method, result):
    assert "Call[" not in pydoc.render_doc(method)
    assert get_type_hints(method)["return"] == result


@pytest.mark.parametrize(
    "function", [dida.task, Enqueuer.options, dida.Client.options, dida.Flow.options, dida.Flow.call]
)
def test_an_editor_shows_an_example(function):
    """An editor reads the source, and so sees nothing that is added to a docstring at run time."""
    assert "::\n" in inspect.getsource(function)


def test_the_docstring_of_task_names_its_options():
    assert {name for name in Options.__annotations__ if not re.search(rf"\b{name}\b", dida.task.__doc__)} == {"inline"}


@pytest.mark.system
def test_the_commands_help_needs_no_twisted():
    code = """
import sys
from dida.cli.main import main
try:
    main()
finally:
    assert "twisted" not in sys.modules
"""
    done = subprocess.run([sys.executable, "-c", code, "--help"], check=True, timeout=120, capture_output=True)
    assert b"deploy" in done.stdout
