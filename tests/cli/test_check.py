"""`dida check` on operator files and projects."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.errors import BadRequest
from dida.protocols.wire.app import App
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.process.inspection import inspect_code
from tests.worker.support.operators_package import write

pytestmark = pytest.mark.system

CHARGE = "import dida\n@dida.operator\ndef charge(account: str, cents: int = 1): open('charged', 'w')\n"


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Write a project's operators, and check one of its files."""
    monkeypatch.chdir(tmp_path)

    def run(file, operators, config=""):
        write(tmp_path, {"dida.toml": f"{config}\n[access]"})
        write(tmp_path / "operators", operators)
        return CliRunner().invoke(main, ["check", file])

    return run


@pytest.mark.parametrize("file", ["dida.toml", "operators/app.py"])
def test_an_import_that_fails_is_one_line_with_file_and_line(check, file):
    done = check(file, {"app.py": CHARGE + "import helper", "helper.py": "\nimport no_such_library"})
    assert done.exit_code == 2
    (line,) = done.output.splitlines()
    assert line.startswith("dida: helper.py line 2: ModuleNotFoundError: No module named 'no_such_library'")


def test_a_file_is_imported_as_a_worker_would_import_it(check, tmp_path):
    """It finds its folder's top and its project; other files and scripts are not executed."""
    write(tmp_path, {"settings.py": ""})
    files = {"sub/app.py": CHARGE + "import helper, settings", "helper.py": "", "other.py": "def (:"}
    assert check("operators/sub/app.py", files).output == "operators/sub/app.py: ok, charge\n"
    done = check("operators/script.py", {"script.py": "raise SystemExit(1)"})
    assert done.exit_code == 0
    assert done.output == "no operators found in operators/script.py: decorate a function with `@dida.operator`\n"


@pytest.mark.parametrize("file", ["dida.toml", "operators/app.py", "operators/old/app.py"])
def test_a_name_in_two_files_is_a_warning_if_one_is_nearer(check, file):
    model = "class Config: ...\n"
    done = check(file, {"app.py": CHARGE + model, "old/app.py": CHARGE + model})
    assert done.exit_code == 0
    assert done.stderr == (
        "dida: warning: charge is defined in app.py and old/app.py, so runs of that name use the one in app.py:"
        " rename one\n"
    )


@pytest.mark.parametrize("file", ["dida.toml", "operators/b.py"])
def test_a_name_in_two_files_of_one_depth_is_an_error(check, file):
    done = check(file, {"a.py": CHARGE, "b.py": CHARGE})
    assert (done.exit_code, "charge is defined in a.py and b.py" in done.stderr) == (2, True)


def test_a_hidden_file_is_imported_too(check):
    done = check("operators/old/app.py", {"app.py": CHARGE, "old/app.py": CHARGE + "1 / 0"})
    assert (done.exit_code, "old/app.py line 4: ZeroDivisionError" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("settings", "status", "said"),
    [
        ('operators = "charge"\ninput = {account = "a"}', 0, ""),
        ('operators = "charge"\ninput = ["a", 2]', 0, ""),
        (
            'operators = "charge"\ninput = {account = "a", cents = "x"}',
            2,
            "[schedules.s]: the input does not fit charge",
        ),
        ('operators = "charge"', 2, "account"),
        ('operators = "count"\ninput = "x"', 2, "does not fit count(n: int)"),
        (
            'operators = "chrage"',
            0,
            "warning: dida.toml [schedules.s]: there is no operator chrage: did you mean charge?",
        ),
    ],
)
def test_a_schedule_must_fit_its_operator_which_is_not_called(check, tmp_path, settings, status, said):
    flow = "@dida.flow\nasync def count(flow, n: int): ..."
    done = check("dida.toml", {"app.py": CHARGE + flow}, f"[schedules.s]\nevery = 60\n{settings}")
    assert (done.exit_code, said in done.stderr, bool(done.stderr)) == (status, True, bool(said)), done.output
    assert not (tmp_path / "charged").exists()


FLOWS = """import dida, billing
from operators.billing import charge as imported
@dida.operator
def own(): ...
def helper(): own()  # direct
@dida.flow
async def other(flow): ...
@dida.flow
async def wrong(flow):
    own()  # direct
    imported("a")  # direct
    await flow.call(own, billing.charge("a"))  # direct
    helper()
    [flow.call(own, name) for name in "ab"]  # discarded
    unused = {name: flow.options(queue="q").call(own) for name in "ab"}  # discarded
    list(flow.sleep(n) for n in (1, 2))  # discarded
@dida.flow
async def right(flow, imported: str):
    imported()
    await other(flow)
    calls = [flow.call(own) for name in "ab"]
    await flow.gather(*calls, *(flow.call(billing.charge, name) for name in "ab"))
    [await flow.call(own) for name in "ab"]
    [flow.on_failure(own) for name in "ab"]
"""


def flows_with(*numbers):
    """Return FLOWS without its direct calls, apart from those in these lines."""
    lines = FLOWS.splitlines()
    for number, mark in MARKED:
        if mark == "direct" and number not in numbers:
            lines[number - 1] = "def helper(): pass" if lines[number - 1].startswith("def") else "    pass"
    return "\n".join(lines)


MARKED = list(enumerate((line.partition("# ")[2] for line in FLOWS.splitlines()), 1))


@pytest.mark.parametrize("file", ["dida.toml", "operators/app.py"])
def test_discarded_calls_in_a_flow_are_warnings(check, file):
    done = check(file, {"app.py": flows_with(), "billing.py": CHARGE})
    assert done.exit_code == 0, done.output
    warned = dict(line.split(": ", 3)[2:] for line in done.stderr.splitlines())
    assert warned.keys() == {f"app.py line {number}" for number, mark in MARKED if mark == "discarded"}
    assert all("await each one" in text and "the flow wrong" in text for text in warned.values())


@pytest.mark.parametrize("line", [number for number, mark in MARKED if mark == "direct"])
def test_a_direct_call_in_a_flow_is_refused(check, line):
    done = check("dida.toml", {"app.py": flows_with(line), "billing.py": CHARGE})
    assert done.exit_code == 2
    assert f"app.py line {line}: the flow wrong calls" in done.output and "await flow.call(" in done.output


WRAPPED = CHARGE + "import functools\nguarded = functools.wraps(charge)(lambda: charge('a'))\n"


def test_a_wrapper_that_a_send_would_skip_is_refused(check):
    done = check("dida.toml", {"app.py": WRAPPED}, '[app]\npath = ["operators"]\nmodules = ["app"]')
    assert done.exit_code == 2
    assert "guarded in operators/app.py wraps charge" in done.output


def test_such_a_wrapper_cannot_be_deployed_but_still_loads(tmp_path):
    write(tmp_path, {"app.py": WRAPPED})
    source = CodeSource(str(tmp_path), App(modules=("app",), path=(".",)))
    with pytest.raises(BadRequest, match=r"guarded in app\.py wraps charge"):
        inspect_code(source, [], 60)
    assert list(inspect_code(source, [], 60, is_late=True).operators) == ["charge"]


def test_a_project_in_a_directory_whose_name_is_not_utf8(tmp_path, monkeypatch):
    write(folder := tmp_path / "caf\udce9", {"dida.toml": "[access]", "operators/app.py": CHARGE})
    monkeypatch.chdir(folder)
    assert CliRunner().invoke(main, ["check", "dida.toml"]).output == "dida.toml: ok\n"


def test_a_class_that_cannot_run_is_a_warning_unless_it_is_a_mixin(check):
    method = "    def process_record(self, meta, input, previous_output): ...\n"
    done = check("dida.toml", {"app.py": f"class Mixin:\n{method}class Half(Mixin): ..."})
    assert done.exit_code == 0
    assert done.stderr == "dida: warning: Half in app.py is not an operator: it has no method configure_storage\n"


@pytest.mark.parametrize("config", ["", '[app]\nmodules = ["operators"]'], ids=["directory", "application"])
def test_options_that_do_not_fit_together_are_named(check, config):
    text = 'import dida\n@dida.task(isolation="process")\nasync def convert(): ...\n'
    done = check("dida.toml", {"app.py": text}, config)
    assert done.exit_code == 2
    assert 'convert has isolation = "process", which is for a plain function' in done.output
