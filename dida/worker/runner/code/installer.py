"""The process that builds one environment with uv or pip (`dida.worker.runner.code.environments` starts it).

Its argument is the descriptor of a file with its `Job`. When standard input is closed it kills its process group, so
that a killed worker leaves no installer behind. Standard output is a file whose first line is the progress, or the
error after exit status 1.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tomllib
import venv
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from threading import RLock, Thread
from typing import NoReturn

import msgspec
from packaging.utils import canonicalize_name

from dida import __version__
from dida.base import decoding
from dida.base.file_modes import PRIVATE_DIRECTORY
from dida.process.clock import sleep
from dida.protocols.wire.requirements import Line
from dida.worker.runner.code import layer
from dida.worker.runner.code.environment_cache import READY, clear, remove_unused, site_packages, try_lock
from dida.worker.runner.code.temporary import remove

MAX_ERROR_CHARACTERS = 1200
"""The length in characters to which a program's output is shortened in an installation error."""
MAX_BLAMED_LINES = 3
"""The maximum number of requirement lines that an installation error is attributed to."""
MAX_OUTPUT = 500
"""The most lines of a program's output that are kept."""
_LIST_FILE_NAMES = {False: "dida-requirements.txt", True: "dida-constraints.txt"}
_REDIRECTING_VARIABLES = (
    "PYTHONPATH",
    "PIP_TARGET",
    "PIP_PREFIX",
    "PIP_ROOT",
    "PIP_USER",
    "PIP_PYTHON",
    "UV_SYSTEM_PYTHON",
)
"""Environment variables that would make uv or pip read or write packages outside the new environment."""


class Job(msgspec.Struct, frozen=True):
    """The installer's input: which environment to build, and from which requirements."""

    environment: str
    directory: str
    """The directory in which the deployment is unpacked."""
    file: str
    """The name of the deployment's requirements file."""
    lines: list[Line]
    inputs: list[str]
    """The deployment's files that the requirements refer to."""
    package: str
    """The directory of the worker's `dida` package."""
    layers: list[str]
    """The worker's site directories."""
    seconds: float


class _Failed(Exception):
    """The build has failed. The message is shown to the user."""


class _Build:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._path = Path(job.environment)
        self._python = str(self._path / "bin" / "python")
        self._inputs = self._path / "inputs"
        self._progress = ""
        self._saying = RLock()
        self._lock = -1

    def run(self) -> None:
        """Build the environment, unless another process does. Raises _Failed and OSError."""
        while not (self._path / READY).exists():
            self._path.parent.mkdir(PRIVATE_DIRECTORY, parents=True, exist_ok=True)
            self._path.mkdir(PRIVATE_DIRECTORY, exist_ok=True)
            if (lock := try_lock(self._path, exclusive=True)) is None:
                self._say("waiting for another worker on this machine to install them")
                sleep(0.1)
            elif not (self._path / READY).exists():
                self._lock = lock
                self._build()

    def _build(self) -> None:
        self._say("creating the environment")
        clear(self._path)
        remove_unused(self._path.parent)
        venv.create(self._path, symlinks=True)
        packages = site_packages(self._path)
        if any(line.kind == "package" and not line.constraint for line in self._job.lines):
            self._install(packages)
        shutil.copy(layer.__file__, packages / "_dida_layer.py")
        call = f"import _dida_layer; _dida_layer.apply({self._job.package!a}, {self._job.layers!a})\n"
        (packages / "~dida.pth").write_text(call)  # Python reads it after those of the installed packages
        self._say("checking the environment")
        if output := self._call([self._python, "-P", "-c", "import dida.worker.runner.shared"], self._path):
            raise _Failed(f"{self._job.file}: DIDA cannot run with these versions: {_shortened(output[-1])}")
        (self._path / READY).touch()

    def _install(self, packages: Path) -> None:
        """Install the requirements with uv or pip.

        Every dependency is installed, because the worker's own packages are not visible in the environment yet.
        """
        for name in self._job.inputs:
            (self._inputs / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(Path(self._job.directory, name), self._inputs / name)
        self._inputs.mkdir(exist_ok=True)
        for constraints, name in _LIST_FILE_NAMES.items():
            texts = [self._text_of(line) for line in _listed(self._job.lines, constraints)]
            (self._inputs / name).write_text("\n".join(texts + [f"dida=={__version__}"] * constraints), "utf-8")
        # A library may depend on DIDA, and the package of that name on PyPI is another project.
        (stand_in := packages / f"dida-{__version__}.dist-info").mkdir()
        (stand_in / "METADATA").write_text(f"Metadata-Version: 2.1\nName: dida\nVersion: {__version__}\n")
        (stand_in / "RECORD").touch()
        name, command = self._installer()
        self._say(f"starting {name}")
        if output := self._call(
            [*command, "-r", _LIST_FILE_NAMES[False], "-c", _LIST_FILE_NAMES[True]], self._inputs, f"{name}: "
        ):
            raise _Failed(_explained(list(map(self._shown, output)), name, self._job.file, self._job.lines))
        remove(str(stand_in))
        remove(str(self._inputs))

    def _shown(self, text: str) -> str:
        return text.replace(f"{self._inputs.as_uri()}/", "").replace(f"{self._inputs}/", "")

    def _text_of(self, line: Line) -> str:
        return f"--find-links {(self._inputs / line.path).as_uri()}" if line.kind == "links" else line.text

    def _installer(self) -> tuple[str, list[str]]:
        if uv := shutil.which("uv"):
            options = ["--python", self._python, "--compile-bytecode", "--color", "never"]
            options += ["--no-sources"] * _are_workspace_members(self._inputs, self._job.lines)
            return "uv", [os.path.abspath(uv), "pip", "install", *options]
        install = ["install", "--no-input", "--no-user", "--no-color", "--disable-pip-version-check"]
        if find_spec("pip"):
            return "pip", [sys.executable, "-P", "-m", "pip", "--python", self._python, *install]
        for wheel in Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled").glob("pip-*.whl"):
            return "pip", [self._python, str(wheel / "pip"), *install]
        raise _Failed(f"{self._job.file} cannot be installed: this machine has neither uv nor pip: install one")

    def _call(self, command: list[str], directory: Path, prefix: str = "") -> list[str]:
        """Run a program. Return its last lines of output if it fails, or an empty list if it succeeds.

        If `prefix` is given, the program's status lines are reported as progress, with that prefix.
        """
        output: deque[str] = deque(maxlen=MAX_OUTPUT)
        with subprocess.Popen(  # noqa: S603
            command,
            cwd=directory,
            env={name: value for name, value in os.environ.items() if not (prefix and name in _REDIRECTING_VARIABLES)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=[self._lock],  # nobody else may build here while it lives, even if this process is killed
            errors="replace",
        ) as process:
            for line in filter(None, map(str.strip, process.stdout or ())):
                output.append(line)
                if prefix and re.match(r"[A-Z][a-z]+(ing|ed|t) (?!in |Python )", line):
                    self._say(prefix + _shortened(self._shown(line.partition(" (from ")[0]), 200))
        return [*output] or [f"exit status {process.returncode}"] if process.returncode else []

    def _say(self, text: str) -> None:
        with self._saying:
            self._progress = text
            os.pwrite(1, text.encode(errors="replace") + b"\n", 0)

    def fail(self, why: str) -> NoReturn:
        """Report `why` and exit with status 1. The parent then kills any remaining subprocesses."""
        with self._saying:
            self._say(why)
            os._exit(1)

    def watch_time(self) -> None:
        """Sleep until the install timeout, and then fail the build."""
        sleep(self._job.seconds)
        text = f"{self._job.file}: installing takes over {self._job.seconds:g} s ({self._progress})"
        self.fail(f"{text}: raise the worker's --install-timeout")


def _listed(lines: Sequence[Line], constraints: bool) -> list[Line]:
    return [line for line in lines if (line.constraint and line.kind == "package") == constraints]


def _are_workspace_members(directory: Path, lines: Sequence[Line]) -> bool:
    """Return True if the local projects in the requirements depend on each other as members of a uv workspace.

    uv must then be told to ignore `tool.uv.sources`, or it would look for the workspace's root, which is not installed.
    It finds the members in the requirements instead, as pip does.
    """
    listed = set()
    needed = set()
    for line in lines:
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):  # uv reports a malformed file
            if line.kind == "package" and line.path:
                settings = tomllib.loads((directory / line.path / "pyproject.toml").read_text("utf-8"))
                listed.add(canonicalize_name(settings["project"]["name"]))
                for name, source in settings["tool"]["uv"]["sources"].items():
                    if isinstance(source, dict) and source.get("workspace"):
                        needed.add(canonicalize_name(name))
    return bool(needed) and needed <= listed  # any other would be taken from an index


def _explained(output: Sequence[str], installer: str, file: str, lines: Sequence[Line]) -> str:
    """Condense the output of a failed uv or pip into one line.

    It starts with the requirement lines that seem to be at fault, or with `file` if none is found.
    """
    first = next((at for at, each in enumerate(output) if re.match(r"(?i)error:|×", each)), max(0, len(output) - 5))
    error = " ".join(re.sub(r"^(?i:error:)|^[×│╰├─▶>\s]+", "", each) for each in output[first:])
    error = re.sub(r"To fix this you could try to:.*|note: This (?:error originates|is an issue).*", "", error)
    listed = "|".join(map(re.escape, _LIST_FILE_NAMES.values()))
    reference = rf"(?:-r )?`?({listed})(?: \(line |:)(\d+)(?:\)|:\d+)?|line (\d+) of ({listed})"

    def line_at(found: re.Match[str]) -> Line | None:
        among, number = _listed(lines, (found[1] or found[4]) == _LIST_FILE_NAMES[True]), int(found[2] or found[3])
        return among[number - 1] if 0 < number <= len(among) else None

    begun = [each for each in output[:first] if each.startswith(("Collecting ", "Processing "))]
    for text in (error, *begun[-1:]):  # pip's error about a build does not name the package
        if culprits := _named_in(text, lines) or list(filter(None, map(line_at, re.finditer(reference, text)))):
            break
    if not culprits and "build backend" in error:  # uv does not name a directory whose metadata it cannot get
        culprits = [line for line in lines if line.kind == "package" and not line.name]
    places = " and ".join(line.place for line in culprits[:MAX_BLAMED_LINES]) or file
    error = re.sub(reference, lambda found: line.place if (line := line_at(found)) else file, error)
    advice = ": leave out the hashes, as uv export --no-hashes does" * ("Can't verify hashes for these" in error)
    return f"{places}: {installer} failed: {_shortened(re.sub(listed, file, error))}{advice}"


def _named_in(error: str, lines: Sequence[Line]) -> list[Line]:
    """Return the requirement lines whose packages the error mentions, preferring those mentioned with a version."""

    def is_named(line: Line, after: str) -> bool:
        names = [line.name.replace("-", "[-_.]+"), re.escape(line.path) if line.kind == "package" else ""]
        return any(names) and bool(re.search(rf"(?i)(?<![\w-])(?:{'|'.join(filter(None, names))}){after}", error))

    with_version = [line for line in lines if is_named(line, r"(?:\[[^\]]*\])?(?:[=<>!~]=|[<>]| @ |[ -]\d)")]
    return with_version or [line for line in lines if is_named(line, r"(?![\w-])")]


def _shortened(text: str, most: int = MAX_ERROR_CHARACTERS) -> str:
    """Return a text in one short line, without the credentials in its URLs."""
    text = re.sub(r"://[^/@\s]+@", "://****@", " ".join(text.split()))
    return text if len(text) <= most else f"{text[: most // 2]} … {text[-most // 2 :]}"


def _end_with_parent() -> None:
    sys.stdin.buffer.read()
    os.killpg(0, signal.SIGKILL)


def main() -> None:
    """Build the environment that the `Job` describes, and exit. The process must lead its own process group."""
    with open(int(sys.argv[1]), "rb") as file:
        job = decoding.convert(json.load(file), Job)
    build = _Build(job)
    for watch in (_end_with_parent, build.watch_time):
        Thread(target=watch, daemon=True).start()
    try:
        build.run()
    except _Failed as problem:
        build.fail(str(problem))
    except (OSError, ValueError) as problem:
        build.fail(f"{job.file} cannot be installed: {problem}: free some space, or set DIDA_ENVIRONMENTS elsewhere")
    os._exit(0)
