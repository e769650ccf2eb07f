"""What an application consists of, how its settings are read, and how its changes are noticed."""

import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from dida.errors import UserError
from dida.machine.project.config import Project, load, resolved
from dida.protocols.wire.app import App
from dida.scheduler.executions.catalog import Catalog
from dida.worker.core.effects import NotLoaded
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.loading import AmbiguousOperator, NoSuchOperator
from dida.worker.runner.code.source import CodeSource, file_variables
from dida.worker.runner.code.watch import Watch
from dida.worker.runner.finding import find_target
from dida.worker.runner.process.launch import manifest_of
from dida.worker.server.listing import names_in_manifest
from tests.support.apps import write
from tools.harness.specs import list_code

OPERATOR = "import dida\n@dida.operator\ndef {}(): ...\n"
CLASS = "class {}:\n    def configure_storage(self, storage): ...\n    def process_record(self, m, i, p): ...\n"


@pytest.fixture
def loaded(tmp_path, monkeypatch):
    def load(files, *modules):
        monkeypatch.syspath_prepend(write(tmp_path, files))
        (code := AppCode(str(tmp_path), App(modules, (".",)))).load()
        return code

    yield load
    for name in [name for name in sys.modules if name.partition(".")[0] in ("mall", "mall_library")]:
        del sys.modules[name]


def test_a_package_brings_its_submodules_but_not_its_tests_or_scripts(loaded):
    broken = dict.fromkeys(["__main__", "tests/x", "test_a", "conftest", "migrations/0001"], "1/0")
    files = {
        "a": OPERATOR.format("a") + "from mall_library import shared, Step\ndef helper(): ...",
        "no_init/b": OPERATOR.format("b") + "for n in 'xy': dida.operator(name=n)(lambda: None)",
        "c": CLASS.format("Own") + "class Mixin:\n    def process_record(self): ...",
    }
    files = {f"mall/{name}.py": text for name, text in (files | broken).items()}
    code = loaded(files | {"mall_library.py": OPERATOR.format("shared") + CLASS.format("Step")}, "mall", "mall.a")
    assert sorted(code.files) == ["Own", "Step", "a", "b", "shared", "x", "y"]
    assert code.files["b"] == "mall/no_init/b.py"
    with pytest.raises(NoSuchOperator, match=r"add @dida\.task"):
        code.find("helper")


def test_a_decorator_around_an_operator_runs(loaded):
    text = """
        import functools, dida
        def doubled(function):
            return functools.wraps(function)(lambda: 2 * function())
        @doubled
        @dida.operator
        def one(): return 1
    """
    assert loaded({"mall.py": text}, "mall").find("one").function() == 2


@pytest.mark.parametrize("second", [OPERATOR, CLASS])
def test_two_of_one_name_are_refused(loaded, second):
    with pytest.raises(AmbiguousOperator, match=r"a is defined in mall/a.py line 2 and in mall/b.py line \d"):
        loaded({"mall/a.py": OPERATOR.format("a"), "mall/b.py": second.format("a")}, "mall")


def test_a_call_from_a_project_near_the_root_means_its_own_file(loaded, tmp_path):
    """In /app/tasks.py, the end of the path that a caller sends is the whole path."""
    code = loaded({"mall/tasks.py": OPERATOR.format("a")}, "mall")
    code.check_origin("a", str(tmp_path / "mall/tasks.py"))


def test_a_call_that_means_a_module_which_is_not_listed_is_refused(loaded):
    code = loaded({"mall/a/tasks.py": OPERATOR.format("a"), "mall/b/tasks.py": OPERATOR.format("a")}, "mall.a")
    for meant in ("srv/mall/a/tasks.py", "somewhere/stubs.py", ""):
        code.check_origin("a", meant)
    with pytest.raises(AmbiguousOperator, match=r"means a in mall/b/tasks\.py"):
        code.check_origin("a", "srv/mall/b/tasks.py")


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("[app]", r"\[app\] modules: name the modules"),
        ('[app]\nmodule = ["a"]', "did you mean modules"),
        ('\n[app]\nmodules = ["shop/tasks.py"]', "dida.toml line 3: .* not a module name"),
        ('[app]\nmodules = "a"\nsetup = "a.setup"', "line 3: .*MODULE:FUNCTION"),
        ('[app]\nmodules = "a"\npath = ["lib"]', "line 3: .*lib is not a directory"),
        ("[app]\nmodules = 5", "invalid app.modules"),
        ('operators = "."\n[app]\nmodules = ["a"]', "remove operators"),
    ],
)
def test_invalid_settings_get_one_line(tmp_path, text, why):
    config = write(tmp_path, {"dida.toml": text}) / "dida.toml"
    with pytest.raises(UserError, match=why):
        resolved(load(config, Project).app, tmp_path, str(config))


@pytest.mark.system
def test_the_env_file_is_passed_as_utf8_under_an_ascii_locale(tmp_path):
    write(tmp_path, {".env": "CITY=Évora"})
    code = """
import subprocess
from dida.protocols.wire.app import App
from dida.worker.runner.code.source import file_variables
subprocess.run(["/usr/bin/env"], env=file_variables(App(env_file=".env"), "."))
"""
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=locale) == "CITY=Évora\n".encode()


def test_the_env_file_yields_to_the_environment_and_must_parse(tmp_path, monkeypatch):
    monkeypatch.setenv("SET", "outer")
    app = App(env_file=".env")
    assert file_variables(app, str(tmp_path)) == {}
    write(tmp_path, {".env": '\ufeffSET=inner\nexport NEW="${SET} # é" # note\n'})
    assert file_variables(app, str(tmp_path)) == {"NEW": "outer # é"}
    write(tmp_path, {".env": "A=1\n\nB='open\n"})
    with pytest.raises(UserError, match=r"\.env line 3"):
        file_variables(app, str(tmp_path))


@pytest.mark.parametrize("inotify", [True, False])
def test_every_way_of_saving_is_noticed_and_other_files_are_not(tmp_path, inotify):
    write(tmp_path, {"a/b.py": "1", ".venv/c.py": "", "env/pyvenv.cfg": "", "env/d.py": ""})
    watch = Watch([str(tmp_path)], [str(tmp_path / ".env")])
    if not inotify:
        watch.close()
    write(tmp_path, {"db.sqlite3": "", ".venv/c.py": "2", "env/d.py": "2", "a/__pycache__/b.pyc": "", "a/.#b.py": ""})
    assert not watch.changed()
    for change in (
        lambda: write(tmp_path, {"a/b.py": "22"}),
        lambda: os.replace(write(tmp_path, {"a/b.tmp": "3"}) / "a/b.tmp", tmp_path / "a/b.py"),
        lambda: write(tmp_path, {"new/deep/e.py": ""}),
        lambda: write(tmp_path, {"new/deep/e.py": "1"}),
        lambda: os.rename(tmp_path / "new", tmp_path / "old"),
        lambda: write(tmp_path, {".env": "A=1"}),
        (tmp_path / "a/b.py").unlink,
    ):
        change()
        assert (len(watch.changed()) > 0, watch.changed()) == (True, [])
    watch.close()


def test_an_import_that_replaces_the_reactor_like_daphne_leaves_the_running_one(loaded, monkeypatch):
    from twisted.internet import reactor

    monkeypatch.setitem(sys.modules, "twisted.internet.reactor", reactor)
    monkeypatch.setattr("twisted.internet.reactor", reactor)
    replace = "import sys\nfrom twisted.internet import main\n"
    replace += "del sys.modules['twisted.internet.reactor']\nmain.installReactor(object())\n"
    loaded(
        {"mall_library.py": replace, "mall.py": "from twisted.internet import reactor\n" + OPERATOR.format("a")},
        "mall_library",
        "mall",
    )
    assert sys.modules["mall"].reactor is sys.modules["twisted.internet.reactor"] is reactor


@pytest.mark.parametrize(
    ("declaration", "why"),
    [
        ("@dida.task\ndef bad(price: 'Decimal'): ...", "outside TYPE_CHECKING"),
        ("@dida.flow\nasync def bad(flow, price: 'Decimal'): ...", "outside TYPE_CHECKING"),
        ("@dida.task(timeout='2d')\ndef bad(): ...", "bad has timeout"),
        ("@dida.task(timeout='')\ndef bad(): ...", "bad has timeout"),
    ],
)
@pytest.mark.filterwarnings("ignore:invalid timeout")
def test_a_task_with_an_invalid_declaration_waits_for_its_repair_and_spares_the_others(loaded, declaration, why):
    code = loaded({"mall.py": OPERATOR.format("good") + declaration}, "mall")
    with pytest.raises(NotLoaded, match=why):
        find_target(code, "bad")

    names = names_in_manifest(manifest_of(code, Mock(source=CodeSource(code.path))), (), ())
    catalog, workers = Catalog(), {"w1": 0}
    list_code(catalog, "w1", names.operators, classes=names.classes, unable=names.unable, more_specs=names.specs)
    assert catalog.has_operator("good", "", workers)
    assert not catalog.has_operator("bad", "", workers)
    assert why in catalog.import_problem("bad", "", workers)


def test_an_unforeseen_error_in_one_signature_does_not_stop_the_import(loaded):
    text = "import dida\nclass Lazy:\n    def __repr__(self): 1/0\n@dida.task\ndef odd(rows=Lazy()): ..."
    code = loaded({"mall.py": text}, "mall")
    assert list(manifest_of(code, Mock(source=CodeSource(code.path))).operators) == ["odd"]


def test_a_wrapped_task_runs_with_a_warning_if_its_hook_cannot_take_a_failure(loaded):
    text = """
        import dida, functools
        def alert(error, task): ...

        @functools.cache
        @dida.task(on_failure=alert)
        def charge(): ...
    """
    code = loaded({"mall.py": text}, "mall")
    assert code.find("charge").name == "charge"
    assert code.warnings() == ["alert, the on_failure of charge, must take one dida.Failure"]
