"""`operators.X` in an operator's file is the X of the same folder, whatever that folder is called."""

import sys

import pytest

from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.code.unpacked import Unpacked
from tests.worker.support.loading import importing, operator, output_of
from tests.worker.support.operators_package import write


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Another version of the code is importable, as the working directory is under `dida up`."""
    write(tmp_path / "project/operators", dict.fromkeys(("__init__.py", "cfg.py", "extra.py"), "x = 'project'"))
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "project")
    before = {name: sys.modules.pop(name) for name in list(sys.modules) if name.split(".")[0] == "operators"}
    yield
    for name in [name for name in sys.modules if name.split(".")[0] == "operators"]:
        del sys.modules[name]
    sys.modules.update(before)


@pytest.mark.parametrize("file", ["ops.py", "sub/ops.py"])
@pytest.mark.parametrize(
    ("statement", "value"),
    [
        ("from operators.cfg import x", "x"),
        ("from operators.json import x", "x"),
        ("from operators.sub.deep import x", "x"),
        ("from operators import cfg, json as own", "cfg.x"),
        ("from operators import x", "x"),
        ("from operators import price", "price()"),
        ("import operators.cfg", "operators.cfg.x"),
        ("import json, operators.sub.deep", "operators.sub.deep.x"),
        ("import operators.cfg as c", "c.x"),
        ("def lazily():\n    import operators.cfg\n    return operators.cfg.x", "lazily()"),
    ],
)
def test_the_version_is_that_of_the_importing_file(tmp_path, file, statement, value):
    """It is reloaded after an edit, and sent to an engine."""
    files = dict.fromkeys(("json.py", "sub/deep.py"), "from operators.cfg import x")
    files["price.py"] = "from operators.cfg import x\ndef price(): return x"
    files["__init__.py"] = "from operators.cfg import x\nfrom .price import price"
    folder = write(tmp_path / "v1", {**files, "cfg.py": "x = 'one'", file: importing(statement, value)})
    assert output_of(folder.find("Hello")) == "one"
    write(tmp_path / "v1", {"cfg.py": "x = 'other'"})
    assert folder.known("Hello") is None
    assert output_of(folder.find("Hello")) == "other"
    with Unpacked().folder(folder.sources("Hello")) as sent:
        assert output_of(OperatorFolder(sent).find("Hello")) == "other"


def test_a_module_that_the_folder_lacks_is_imported_as_usual(tmp_path):
    folder = write(tmp_path / "v1", {"ops.py": importing("from operators.extra import x", "x")})
    assert output_of(folder.find("Hello")) == "project"
    write(tmp_path / "v1", {"extra.py": "x = 'added'"})
    assert output_of(folder.find("Hello")) == "added"


def test_a_subdirectory_of_that_name_comes_first(tmp_path):
    files = {"cfg.py": "x = 'top'", "operators/cfg.py": "x = 'inner'"}
    folder = write(tmp_path / "v1", {**files, "ops.py": importing("from operators.cfg import x", "x")})
    assert output_of(folder.find("Hello")) == "inner"


def test_base_classes_are_followed(tmp_path):
    base = operator("Base") + "    engine = 'dask'\nclass Model: ..."
    ops = "from operators.base import Base, Model\nclass A(Base): ...\nclass B(Model): ..."
    folder = write(tmp_path / "v1", {"base.py": base, "ops.py": ops})
    assert {name: spec.engine for name, spec in folder.specs(folder.operators()).items() if spec.engine} == {
        "A": "dask",
        "Base": "dask",
    }
    assert "B" not in folder.operators()


@pytest.mark.parametrize(
    ("statement", "value"),
    [
        ("import sub", "'ok'"),
        ("from operators import sub", "'ok'"),
        ("from .sub import inner", "'ok'"),
        ("from sub.deep import x", "x"),
        ("from sub import deep", "deep.x"),
        ("import sub.inner.deeper", "sub.inner.deeper.x"),
    ],
)
def test_a_directory_without_an_init_file_is_sent_to_an_engine(tmp_path, statement, value):
    files = dict.fromkeys(("sub/deep.py", "sub/inner/deeper.py"), "x = 'ok'")
    folder = write(tmp_path / "v1", {**files, "ops.py": importing(statement, value)})
    assert output_of(folder.find("Hello")) == "ok"
    with Unpacked().folder(folder.sources("Hello")) as sent:
        assert output_of(OperatorFolder(sent).find("Hello")) == "ok"


@pytest.mark.parametrize(
    ("file", "statement", "value"),
    [
        ("cfg.py", "from operators import cfg", "cfg.x"),
        ("cfg.py", "from operators import cfg, extra", "cfg.x + extra.x"),
        ("cfg.py", "from operators.cfg import x", "x"),
        ("cfg.py", "import operators.cfg", "operators.cfg.x"),
        ("cfg.py", "import operators.cfg as c", "c.x"),
        ("cfg.py", "def lazily():\n    from operators import cfg\n    return cfg.x", "lazily()"),
        ("sub/deep.py", "from operators.sub import deep", "deep.x"),
        ("sub/deep.py", "from operators.sub.deep import x", "x"),
    ],
)
def test_a_file_can_wrap_the_module_of_its_own_name(tmp_path, file, statement, value):
    """Its other imports still mean its own folder."""
    write(tmp_path / "project/operators", {"sub/deep.py": "x = 'project'"})
    folder = write(tmp_path / "timed", {"extra.py": "x = ''", file: importing(statement, value)})
    assert output_of(folder.find("Hello")) == "project"
    with Unpacked().folder(folder.sources("Hello")) as sent:
        assert output_of(OperatorFolder(sent).find("Hello")) == "project"


@pytest.mark.parametrize("in_project", [True, False])
def test_a_file_that_imports_itself_keeps_its_version(tmp_path, in_project):
    text = importing("def lazily():\n    from operators.ops import x\n    return x", "lazily()")
    write(tmp_path / "project/operators", {"ops.py": text + "x = 'project'"} if in_project else {})
    assert output_of(write(tmp_path / "v1", {"ops.py": text + "x = 'one'"}).find("Hello")) == "one"
