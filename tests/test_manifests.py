"""Rules for the container files that neither their schemas nor tests/system/test_containers.py can check."""

import re
from pathlib import Path

import pytest
import yaml

from tests.support.containers.compose import environment_of
from tests.support.containers.kubernetes import read_manifests
from tests.support.containers.runtime import Image
from tools.harness.nodes import ROOT


def secrets_in(definition):
    return set(re.findall(r"DIDA_\w+_(?:SECRET|TOKEN)|env_file|envFrom", str(definition)))


def locked_versions(name):
    return dict(re.findall(r"^(\S+)==(\S+)", (ROOT / "requirements" / name).read_text(), re.MULTILINE))


def test_each_service_gets_only_its_own_secret():
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    resources = read_manifests()
    for worker in (services.pop("worker"), resources["Deployment"]):
        assert secrets_in(worker) == {"DIDA_WORKER_TOKEN"}
    for server in (*services.values(), resources["StatefulSet"]):
        assert secrets_in(server) == {"DIDA_SERVER_SECRET"}


def test_the_secrets_enter_no_image_or_repository():
    assert "**/dida.env" in (ROOT / ".dockerignore").read_text().split()
    assert "dida.env" in (ROOT / ".gitignore").read_text().split()


def test_servers_find_each_other_before_they_are_ready():
    resources = read_manifests()
    servers, service = resources["StatefulSet"]["spec"], resources["Service"]
    assert servers["podManagementPolicy"] == "Parallel"
    assert servers["serviceName"] == service["metadata"]["name"]
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"]
    assert service["spec"]["selector"] == servers["template"]["metadata"]["labels"]


def test_a_server_that_waits_for_another_is_not_restarted_and_holds_back_no_container():
    (container,) = read_manifests()["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    assert {container[kind]["httpGet"]["path"] for kind in ("startupProbe", "livenessProbe")} == {"/healthz"}
    assert "service_healthy" not in (ROOT / "compose.yaml").read_text()


def test_evictions_leave_a_majority_of_the_servers():
    resources = read_manifests()
    servers, budget = resources["StatefulSet"]["spec"], resources["PodDisruptionBudget"]["spec"]
    assert budget["selector"] == servers["selector"]
    assert budget["maxUnavailable"] < servers["replicas"] / 2


def test_the_image_has_tls_and_s3_in_the_tested_versions():
    image = locked_versions("image.lock")
    assert image.keys() >= {"obstore", "pyopenssl", *locked_versions("runtime.lock")}
    assert image.items() <= locked_versions("dev.lock").items()


def test_kubernetes_does_not_replace_servers_by_itself():
    """With the Parallel policy, a rolling update goes on while another server is down."""
    assert read_manifests()["StatefulSet"]["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_servers_have_a_memory_limit():
    """A storage node takes half of its container's limit, and without one half of the whole machine's memory."""
    (container,) = read_manifests()["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"]["memory"] == container["resources"]["requests"]["memory"]
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    assert all("mem_limit" in service for service in services.values() if service["command"] == ["server"])


def test_every_compose_command_of_the_manual_gets_the_secrets():
    """compose.yaml cannot be read without its variables, not even by `exec`."""
    blocks = [block for page in (ROOT / "docs").rglob("*.md") for block in page.read_text().split("```")[1::2]]
    without_variable = (block.partition("export COMPOSE_ENV_FILES=dida.env")[0] for block in blocks)
    commands = [line for block in without_variable for line in block.splitlines() if "docker compose" in line]
    assert commands
    assert [line for line in commands if "--env-file dida.env" not in line] == []


def services_of(name):
    return yaml.safe_load((ROOT / name).read_text())["services"]


def test_a_single_server_and_its_worker_are_run_like_those_of_a_cluster():
    cluster = services_of("compose.yaml")
    cluster["host1"]["environment"][0] = "DIDA_SERVERS=host1"
    cluster["worker"]["environment"]["DIDA_URL"] = "host1"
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


def test_the_guide_mounts_its_backups_where_the_image_lets_a_server_write():
    """A new volume gets the owner of the image's directory, or root if there is none."""
    guide = (ROOT / "docs/guide/clusters.md").read_text()
    (destination,) = re.findall(r'to = "(/.+)"', guide)
    assert f'"backups:{destination}"' in guide
    assert destination in Image.read().own_directories


@pytest.mark.parametrize("given", [{}, {"DIDA_BACKUP_PASSPHRASE": ""}, {"DIDA_BACKUP_PASSPHRASE": "a=b #1"}])
def test_only_servers_get_the_passphrase_and_without_one_the_users_own_stays(given):
    services = services_of("compose.yaml")
    assert "PASSPHRASE" not in str(services.pop("worker"))
    for server in services.values():
        environment = environment_of(server, {"DIDA_SERVER_SECRET": "s", **given})
        assert environment.get("DIDA_BACKUP_PASSPHRASE") == (given.get("DIDA_BACKUP_PASSPHRASE") or None)


def test_every_container_keeps_the_init_of_the_image():
    entrypoint = Image.read().entrypoint
    pods = (read_manifests()[kind]["spec"]["template"]["spec"] for kind in ("StatefulSet", "Deployment"))
    commands = [pod["containers"][0]["command"] for pod in pods]
    commands += (service.get("entrypoint", entrypoint) for service in services_of("compose.yaml").values())
    assert all(command[:3] == ["tini", "--", "dida"] for command in commands)


def test_the_image_installs_its_init_and_runs_a_server_by_default():
    """`dida up` would listen on loopback, where a published port reaches nothing."""
    text = (ROOT / "Dockerfile").read_text()
    assert re.search(r"^RUN .*apt-get install [^&]* tini\b", text, re.MULTILINE)
    assert re.findall(r"^CMD (.+)", text, re.MULTILINE) == ['["server"]']


@pytest.mark.parametrize("name", ["compose.yaml", "compose.single.yaml"])
def test_every_server_mounts_the_settings_file_as_its_dida_toml(name):
    """On podman, the data volume hides a config that has `content`, so no backup would be made."""
    definition = yaml.safe_load((ROOT / name).read_text())
    assert definition["configs"] == {"settings": {"file": "compose.settings.toml"}}
    assert (ROOT / "compose.settings.toml").is_file()
    del definition["services"]["worker"]
    for server in definition["services"].values():
        assert server["configs"] == [{"source": "settings", "target": f"{Image.read().directory}/dida.toml"}]
