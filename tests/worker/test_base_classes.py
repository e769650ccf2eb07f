"""Which classes with a base from an installed package are operators."""

import sys

import pytest

from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.process.inspection import inspect_code
from tests.worker.support.loading import operator, output_of
from tests.worker.support.operators_package import write

LIBRARY = {
    "shelf/__init__.py": "from .parts import *\nfrom .parts.deep import Step as Renamed\nAlias = Renamed",
    "shelf/parts/__init__.py": "from .deep import Model, Step, declarative_base, step_base",
    "shelf/parts/deep.py": operator("Step")
    + "class Model: ...\ndef declarative_base(): return type('Base', (), {})\ndef step_base(): return Step",
}


@pytest.fixture(autouse=True)
def library(tmp_path, monkeypatch):
    write(tmp_path / "site", LIBRARY)
    monkeypatch.syspath_prepend(tmp_path / "site")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    yield
    for name in [name for name in sys.modules if name.startswith("shelf")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    "text",
    [
        "import pydantic\nclass A(pydantic.BaseModel): ...\nclass B(A): ...",
        "from pydantic import *\nclass A(RootModel[int]): ...",
        "import msgspec\nclass A(msgspec.Struct): ...",
        "import dida\nclass A(dida.NonRetryable): ...",
        "from shelf import parts\nclass A(parts.Model): ...",
        "from shelf import declarative_base\nBase = declarative_base()\nclass A(Base): ...",
        "import shelf\ndb = shelf.Model()\nclass A(db.Model): ...",
    ],
)
def test_a_model_is_not_listed_and_its_library_is_not_imported(tmp_path, text):
    assert write(tmp_path / "ops", {"models.py": text}).operators() == {}
    assert "shelf" not in sys.modules


@pytest.mark.parametrize("base", ["shelf.Step", "shelf.Renamed", "shelf.Alias", "shelf.parts.deep.Step", "common.Step"])
def test_a_class_that_inherits_process_record_is_listed_and_runs(tmp_path, base):
    files = {"ops.py": f"import shelf, common\nclass A({base}): ...", "common.py": "from shelf import Step"}
    folder = write(tmp_path / "ops", files)
    assert folder.operators() == {"A": "ops.py"}
    assert output_of(folder.find("A")) == "hello"


def test_a_class_with_a_computed_base_runs_and_is_listed_from_then_on(tmp_path):
    folder = write(tmp_path / "ops", {"ops.py": "import shelf\nclass A(shelf.step_base()): ..."})
    assert "A" in folder.candidates()
    assert output_of(folder.find("A")) == "hello"
    assert folder.operators() == {"A": "ops.py"}


@pytest.mark.system
def test_a_deployment_lists_what_is_an_operator_once_imported(tmp_path):
    files = {
        "ops.py": "import shelf\nclass A(shelf.step_base()): ...\nclass B(shelf.declarative_base()): ...",
        "models.py": "import pydantic\nclass C(pydantic.BaseModel): ...\nraise RuntimeError('not configured')",
    }
    found = inspect_code(CodeSource(write(tmp_path / "ops", files).path), [], 60)
    assert (found.operators, found.classes, found.warnings) == ({"A": "ops.py"}, ("B", "C"), ())
