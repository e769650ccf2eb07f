"""DIDA as users install it: a wheel that is built from the source distribution."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tools.harness.nodes import ROOT

SHIPPED = ["dida", "operators", "pmscripts", "twisted", "setup.py", "pyproject.toml", "MANIFEST.in"]
TEXTS = ["LICENSE", "README.md", "CONTRIBUTING.md"]


def run(*words: str | Path, cwd: Path) -> str:
    """What a command prints; it must end well."""
    clean = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    done = subprocess.run(words, cwd=cwd, env=clean, capture_output=True, text=True, timeout=220)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def install(folder: Path) -> Path:
    """Return the folder of a new environment that has DIDA's wheel, and no source tree in sight.

    What DIDA needs is lent from the environment that runs the tests.
    """
    source, sdist, fresh = folder / "source", folder / "sdist", folder / "env"
    source.mkdir()
    for name in SHIPPED + [text for text in TEXTS if (ROOT / text).exists()]:
        path = ROOT / name
        if path.is_dir():
            shutil.copytree(path, source / name, ignore=shutil.ignore_patterns("__pycache__", "dropin.cache"))
        else:
            shutil.copy(path, source)
    run(sys.executable, "setup.py", "-q", "sdist", "-d", sdist, cwd=source)
    run(sys.executable, "-m", "venv", "--without-pip", fresh, cwd=folder)
    python = fresh / "bin" / "python"
    quietly = ("-qq", "--disable-pip-version-check", "--no-deps", "--no-index", "--no-build-isolation")
    wheels = folder / "wheels"
    run(sys.executable, "-m", "pip", "wheel", *quietly, "-w", wheels, *sdist.iterdir(), cwd=folder)
    run(sys.executable, "-m", "pip", "--python", python, "install", *quietly, *wheels.iterdir(), cwd=folder)
    lent = "\n".join(each for each in sys.path if each.endswith("site-packages"))
    packages = next(fresh.glob("lib/python*/site-packages"))
    (packages / "lent.pth").write_text(f"{lent}\n")
    return fresh
