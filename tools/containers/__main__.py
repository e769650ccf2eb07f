"""Build DIDA's images, and play the guide to containers on Docker or podman.

Without an engine that reaches a registry, it runs podman in namespaces of its own. That needs root, Debian, nftables
and micromamba, and keeps its downloads in build/containers.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.containers import downloads
from tools.containers.chapters import CHAPTERS, Stage
from tools.containers.engine import Engine, Failed, installed_engine, run, say
from tools.containers.own_engine import own_engine, run_in_namespaces
from tools.containers.projects import built
from tools.harness.nodes import ROOT
from tools.scenarios.bank import check_out

PREVIOUS_RELEASE = "985e4b0b"
"""The commit of release 0.14.0."""
PODMAN = ROOT / "build/containers/podman"
BASE_FILES = ROOT / "build/containers/base"


def play(engine: Engine, folder: Path, chapters: list[str]) -> None:
    """Build the images of both releases, and play the chapters. Raises Failed."""
    say(f"building the images on {engine('--version').stdout.strip()}")
    with built(engine, folder / "current", folder) as current, built(engine, folder / "release", folder) as previous:
        for name in chapters:
            began = time.monotonic()
            CHAPTERS[name](Stage(engine, folder, current, previous))
            say(f"ok {time.monotonic() - began:4.0f} s  {CHAPTERS[name].__doc__}")


def prepare_and_play(folder: Path, chapters: list[str]) -> int:
    """Choose an engine, play the chapters on it, and return the exit status. Raises Failed."""
    previous = check_out(PREVIOUS_RELEASE, folder)
    copy = (
        'git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xC "$1"'
    )
    (folder / "current").mkdir()
    run("bash", "-o", "pipefail", "-c", copy, "copy", folder / "current", folder=ROOT)
    if engine := installed_engine():
        play(engine, folder, chapters)
        return 0

    say("no engine reaches a registry, so podman runs with a stand-in for the base image")
    downloads.get_engine(PODMAN)
    downloads.get_base_files(BASE_FILES, (source / "requirements/image.lock" for source in (ROOT, previous)))
    return run_in_namespaces([sys.executable, "-m", "tools.containers", "--in-namespaces", folder, *chapters])


def main() -> int:
    """Run the command, and return its exit status."""
    options = argparse.ArgumentParser(prog="python -m tools.containers", description=__doc__)
    options.add_argument("chapters", nargs="*", help=f"some of {', '.join(CHAPTERS)} (default: all)")
    options.add_argument("--in-namespaces", type=Path, help=argparse.SUPPRESS)
    given = options.parse_args()
    if unknown := set(given.chapters) - CHAPTERS.keys():
        options.error(f"there is no chapter {min(unknown)}")
    for name in [name for name in os.environ if name.startswith(("COMPOSE_", "DIDA_"))]:
        del os.environ[name]  # they would override the projects' own files
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # so that the containers are removed
    try:
        if given.in_namespaces:
            with own_engine(PODMAN, BASE_FILES, given.in_namespaces) as engine:
                play(engine, given.in_namespaces, given.chapters)
            return 0
        with TemporaryDirectory(prefix="dida-containers-") as folder:
            return prepare_and_play(Path(folder), given.chapters or list(CHAPTERS))
    except Failed as problem:
        say("\n".join([str(problem), *getattr(problem, "__notes__", ())]))
        return 1


if __name__ == "__main__":
    sys.exit(main())
