"""Runs the services of a Compose file with their own commands, variables, volumes and health checks."""

import re
import time

import yaml
from attrs import evolve

from tests.support.containers.runtime import Image
from tools.harness.nodes import ROOT


def interpolated(text, variables):
    text = re.sub(r"\$\{(\w+):\+(\w+)\}", lambda match: match[2] if variables.get(match[1]) else "", text)
    text = re.sub(r"\$\{(\w+):-\}", lambda match: variables.get(match[1], ""), text)
    return re.sub(r"\$\$|\$\{(\w+):\?[^}]*\}", lambda match: variables[match[1]] if match[1] else "$", text)


def environment_of(service, variables):
    """Return what a service's `environment` sets. Only in a list does Compose interpolate the names too."""
    entries = service.get("environment", {})
    if isinstance(entries, dict):
        return {name: interpolated(value, variables) for name, value in entries.items()}
    return dict(interpolated(entry, variables).split("=", 1) for entry in entries)


class Compose:
    def __init__(self, runtime, path, variables, source=ROOT):
        """`variables` is the content of `--env-file`, and `source` the release of DIDA in the images."""
        self.variables = variables
        self._runtime = runtime
        self._file = yaml.safe_load(path.read_text())
        self._source = source

    def up(self, *names):
        """Start one container of each service, and return them once they are healthy."""
        containers = [self.start(name) for name in names]
        for name, container in zip(names, containers, strict=True):
            self._await_health(self._file["services"][name], container)
        return containers

    def start(self, name):
        service = self._file["services"][name]
        build = service["build"]
        image = Image.read(ROOT / (build if isinstance(build, str) else build["context"]))
        image = evolve(image, source=self._source)
        for config in service.get("configs", []):
            source = self._file["configs"][config["source"]]
            content = source["content"] if "content" in source else (ROOT / source["file"]).read_text()
            image = image.with_files({config["target"]: self._runtime.file(content)})
        volumes = {"/tmp": self._runtime.temporary_directory()}
        for mount in service.get("volumes", []):
            volume, target = mount.split(":")
            assert volume in self._file["volumes"]
            owner = image.user if target in image.own_directories else 0
            volumes[target] = self._runtime.volume(volume, owner, owner, 0o700)
        words = service.get("entrypoint", image.entrypoint) + service["command"]
        command = [interpolated(word, self.variables) for word in words]
        variables = environment_of(service, self.variables)
        container = self._runtime.run(service.get("hostname", "3f2a9c81d7e4"), image, command, variables, volumes)
        self._runtime.publish(name, container.address)
        return container

    def _await_health(self, service, container):
        form, *command = service["healthcheck"]["test"]
        assert form == "CMD"

        def is_healthy():
            time.sleep(0.5)
            return container.exec(*command).returncode == 0

        container.await_condition("is healthy", is_healthy)
