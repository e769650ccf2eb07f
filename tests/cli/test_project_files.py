"""What `dida check` and `dida up` say about the files of a project. `inputs/` has files as users have saved them."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.protocols.wire.app import App
from dida.worker.runner.code.source import file_variables
from tests.support.apps import write

INPUTS = Path(__file__).with_name("inputs")
APP = '[app]\nmodules = ["rounded"]\n'


@pytest.fixture
def dida(tmp_path, monkeypatch):
    """Run a command in a project. `dida up` ends where it would start its nodes."""
    monkeypatch.chdir(write(tmp_path, {"rounded.py": "import dida\n@dida.operator\ndef third(): ..."}))
    monkeypatch.setattr("dida.supervisor.running.Supervisor.supervised", lambda *given: None)
    monkeypatch.setattr("dida.cli.local.claim", lambda folder: None)
    return lambda *words: CliRunner().invoke(main, words)


def with_env_file(name):
    shutil.copy(INPUTS / name, name)
    Path("dida.toml").write_text(f'{APP}env-file = "{name}"\n[access]')


@pytest.mark.parametrize("command", [pytest.param("check dida.toml", marks=pytest.mark.system), "up"])
def test_lines_that_compose_reads_differently_are_named_without_their_values(dida, command):
    with_env_file("compose.env")
    done = dida(*command.split())
    assert done.exit_code == 0
    assert [line.partition(": Docker Compose")[0] for line in done.stderr.splitlines()] == [
        f"dida: warning: compose.env line {place}" for place in ("2 (URL)", "3 (KEY)", "4 (PORT)", "5 (PASSWORD)")
    ]
    assert not [value for value in ("postgres", "$HOST", "missing", "5432", "{b}") if value in done.stderr]


def test_those_lines_keep_the_meaning_that_they_had(monkeypatch):
    for name in ("HOST", "URL", "KEY", "PORT", "PASSWORD"):
        monkeypatch.delenv(name, raising=False)
    found = file_variables(App(env_file="compose.env"), str(INPUTS))
    assert found == {
        "HOST": "db",
        "URL": "postgres://$HOST/shop",
        "KEY": "${KEY:?missing}",
        "PORT": "",
        "PASSWORD": "ac",
    }


# Both lists were checked against `docker compose config`, version 5.5.1.
DIFFERENT = [
    *("A=$H", "A=$$", "A=$_", "A=${E:-d}", "A=${U-d}", "A=${H:+d}", "A=${H?x}", "A=${U:-${H}}", "A=${U:-$H}"),
    *("A=${}", "A=${a.b}", "A=${1}", "A=${H", 'A="$H"', r'A="\$H"', r'A="\${H}"', r"A=\$H", r'A="a\\$H"'),
    *(r'''A="a\'b"''', r'A="\0101"', "A='${H}'", r"A='a\\b'", "A=a\t#c", "A= #c", "A:secret", "A:secret=c"),
    *("'A'=b", "A/B=c"),
]
SAME = [
    *("A=${H}", "A=a$", "A=a$1", "A=a$ b", "A=$(x)", "A=${H:-d}", "A=${U:-a b}", "A=${U:-}", r"A=\${H}", 'A="$"'),
    *(r"A=a\nb", r'A="a\nb"', r'A="a\\b"', r'A="a\"b"', r'A="\x41"', r'A="a\\${H}"', "A='$H'", r"A='a\'b'"),
    *(r"A='a\nb'", "A=a #c $H", "A=a#c", "A=#c", 'A="a" #c $H', "A = b", "A", "export A=b", "A.B=c", "A-B=c"),
    *('A="a\nb"', "A='a\nb'", "# A=$H", "A=a'b'"),
]


@pytest.mark.parametrize("line", DIFFERENT + SAME)
def test_which_lines_compose_reads_differently(dida, monkeypatch, line):
    for name in "HEU":
        monkeypatch.delenv(name, raising=False)
    write(".", {"dida.toml": f'{APP}env-file = ".env"', ".env": f"H=db\r\nE=\n\n{line}\n"})
    named = dida("up").stderr
    assert (".env line 4 (A): Docker Compose" in named, len(named.splitlines())) == (line in DIFFERENT,) * 2
    assert "secret" not in named


@pytest.mark.system
def test_an_env_file_in_utf16_is_read(dida):
    with_env_file("utf16.env")
    Path("rounded.py").write_text("import os\nassert os.environ['API_KEY'] == 'abc'")
    assert dida("check", "dida.toml").output == "dida.toml: ok\n"


def test_an_env_file_in_another_encoding_is_refused_with_its_line(dida):
    with_env_file("ansi-comment.env")
    done = dida("check", "dida.toml")
    assert (done.exit_code, done.output) == (
        2,
        "dida: ansi-comment.env is not text in UTF-8 (line 1): save it as UTF-8\n",
    )


def test_missing_requirements_are_an_error_and_a_missing_env_file_a_note(dida):
    shutil.copy(INPUTS / "missing-files.toml", "dida.toml")
    done = dida("check", "dida.toml")
    note, error = done.output.splitlines()
    assert done.exit_code == 2
    assert note.startswith("dida: note: dida.toml line 4: [app] env-file: there is no file .evn")
    assert error == "dida: dida.toml line 3: [app] requirements: there is no file requirement.txt"


def test_check_reads_the_requirements(dida):
    write(".", {"dida.toml": f'{APP}requirements = "r.txt"', "r.txt": "a==1\nb=2"})
    assert dida("check", "dida.toml").output.startswith("dida: r.txt line 2: this is not a requirement")


@pytest.mark.parametrize("command", ["check dida.toml", "up"])
@pytest.mark.parametrize(
    "blobs", [None, "gs://bucket/x", "${BLOBS}", "$HOME/blobs", "%BLOBS%", "s3:bucket", "S3://bucket", "s3//bucket"]
)
def test_blobs_that_are_neither_a_directory_nor_a_bucket_are_refused(dida, command, blobs):
    shutil.copy(INPUTS / "blobs-one-slash.toml", "dida.toml")
    if blobs:
        Path("dida.toml").write_text(f'blobs = "{blobs}"')
    done = dida(*command.split())
    (line,) = done.output.splitlines()
    assert done.exit_code == 2
    assert line.startswith("dida: dida.toml: invalid blobs: ") and "s3://BUCKET/PREFIX" in line


@pytest.mark.parametrize("blobs", ["blobs", "~/blobs", "/mnt/a:b", "./s3:/bucket", "/mnt/share$", "s3://bucket/x"])
def test_other_blobs_are_accepted(dida, blobs):
    Path("dida.toml").write_text(f'blobs = "{blobs}"')
    assert dida("up").exit_code == 0


@pytest.mark.parametrize(("name", "value"), [("blobs", "s3:/bucket/x"), ("blobs", "${BLOBS}"), ("data", "${DATA}")])
def test_such_a_directory_that_an_earlier_release_has_made_is_still_used(dida, name, value):
    Path(value).mkdir(parents=True)
    Path("dida.toml").write_text(f'{name} = "{value}"')
    done = dida("up")
    assert done.exit_code == 0
    assert done.stderr.startswith(f"dida: warning: dida.toml: {name} is taken for a directory")


@pytest.mark.system
def test_check_without_a_file_checks_the_project_around(dida, tmp_path, monkeypatch):
    done = dida("check")
    assert (done.exit_code, "there is no dida.toml" in done.output) == (2, True)
    write(tmp_path, {"dida.toml": f"{APP}[access]", "deep/er/a": ""})
    assert dida("check").output == "dida.toml: ok\n"
    monkeypatch.chdir("deep/er")
    assert dida("check").output == "../../dida.toml: ok\n"
    write(tmp_path, {"rounded.py": "\nimport nowhere"})
    assert dida("check").output.startswith("dida: rounded.py line 2: ModuleNotFoundError")
