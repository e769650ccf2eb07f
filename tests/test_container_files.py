"""What the Dockerfile and the Compose files must say, although only a container engine would act on it."""

import re
from pathlib import Path

import yaml

from tools.harness.nodes import ROOT


def services_of(name):
    return yaml.safe_load((ROOT / name).read_text())["services"]


def test_a_single_server_and_its_worker_are_run_like_those_of_a_cluster():
    cluster = services_of("compose.yaml")
    cluster["host1"]["environment"]["DIDA_SERVERS"] = cluster["worker"]["environment"]["DIDA_URL"] = "host1"
    cluster["worker"]["depends_on"] = ["host1"]
    del cluster["worker"]["deploy"]
    assert services_of("compose.single.yaml") == {name: cluster[name] for name in ("host1", "worker")}


def test_a_derived_image_installs_its_libraries_and_its_code_outside_the_volume():
    base = (ROOT / "Dockerfile").read_text()
    volume = re.search(r"^VOLUME (\S+)", base, re.MULTILINE)[1]
    libraries = re.search(r"^ENV PYTHONUSERBASE=(\S+)", base, re.MULTILINE)[1]
    code = re.search(r"^WORKDIR (\S+)", (ROOT / "examples/celery_shop/Dockerfile").read_text(), re.MULTILINE)[1]
    assert not any(Path(each).is_relative_to(volume) for each in (libraries, code))
    assert f"--owner dida {libraries}" in base


def test_each_documented_replacement_of_a_container_builds_its_image():
    pages = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    commands = re.findall(r"^ *docker compose .*--force-recreate.*", pages, re.MULTILINE)
    assert commands
    assert all("--build" in command for command in commands)
