"""Runs the pods of examples/kubernetes with their own commands, variables, volumes and probes."""

import re
import threading
import time

import yaml
from attrs import evolve

from tests.support.containers.runtime import Image, stop
from tools.harness.nodes import ROOT

DNS_DELAY_SECONDS = 2
"""For this long, the name of a new pod is unknown or has the address of its predecessor."""


def read_manifests():
    """Return the resources by their kind."""
    paths = sorted((ROOT / "examples/kubernetes").glob("*.yaml"))
    return {resource["kind"]: resource for path in paths for resource in yaml.safe_load_all(path.read_text())}


class Kubernetes:
    """The controllers and the kubelet. A pod that Kubernetes would have to restart fails the test instead."""

    def __init__(self, runtime, secret):
        self.secret = secret
        self.servers = {}
        self.workers = []
        self.failed_probes = []
        self._runtime = runtime
        self._resources = read_manifests()
        self._specs = {}

    def start_server(self, ordinal):
        resource = self._resources["StatefulSet"]
        pod = self._start(resource, f"{resource['metadata']['name']}-{ordinal}", Image.read())
        name = f"{pod.name}.{resource['spec']['serviceName']}"
        threading.Timer(DNS_DELAY_SECONDS, self._runtime.publish, (name, pod.address)).start()
        self.servers[ordinal] = pod
        return pod

    def start_worker(self, image):
        resource = self._resources["Deployment"]
        name = f"{resource['metadata']['name']}-7c9d5b6f48-{len(self._specs):05}"
        return self._start(resource, name, image)

    def scale(self, replicas, image):
        stop(*self.workers[replicas:])
        del self.workers[replicas:]
        while len(self.workers) < replicas:
            self.workers.append(self.start_worker(image))
        self.await_ready(*self.workers)

    def roll(self, image, while_mixed=lambda: None):
        """Replace the workers one by one. `while_mixed` is called before each old one stops."""
        assert self._resources["Deployment"]["spec"]["strategy"]["rollingUpdate"] == {
            "maxSurge": 1,
            "maxUnavailable": 0,
        }
        for _ in range(len(self.workers)):
            self.scale(len(self.workers) + 1, image)
            while_mixed()
            stop(self.workers.pop(0))

    def worker_variables(self):
        return self._variables(self._resources["Deployment"]["spec"]["template"]["spec"]["containers"][0], "")

    def passes(self, pod, kind):
        spec = self._specs[pod]
        request = spec[kind]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
        return pod.answers(ports[request["port"]], request["path"], spec[kind].get("timeoutSeconds", 1))

    def await_probe(self, pod, kind):
        pod.await_condition(f"passes its {kind}", lambda: self.passes(pod, kind))

    def await_ready(self, *pods):
        for pod in pods:
            for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
                self.await_probe(pod, kind)

    def _start(self, resource, name, image):
        pod_spec = resource["spec"]["template"]["spec"]
        (spec,) = pod_spec["containers"]
        security = pod_spec["securityContext"]
        image = evolve(image, user=security["runAsUser"], directory=spec.get("workingDir", image.directory))
        claims = [claim["metadata"]["name"] for claim in resource["spec"].get("volumeClaimTemplates", [])]
        sources = {volume["name"]: volume for volume in pod_spec["volumes"]}
        volumes = {}
        for mount in spec["volumeMounts"]:
            target = mount["mountPath"]
            if mount["name"] in claims:
                volumes[target] = self._runtime.volume(f"{mount['name']}-{name}", 0, security["fsGroup"], 0o2775)
                (volumes[target] / "lost+found").mkdir(0o700, exist_ok=True)
            elif "configMap" in sources[mount["name"]]:
                content = self._resources["ConfigMap"]["data"][mount["subPath"]]
                image = image.with_files({target: self._runtime.file(content)})
            else:
                volumes[target] = self._runtime.temporary_directory()
        pod = self._runtime.run(name, image, spec["command"], self._variables(spec, name), volumes)
        self._specs[pod] = spec
        threading.Thread(target=self._watch, args=(pod,), daemon=True).start()
        return pod

    def _variables(self, spec, pod_name):
        variables = {}
        for entry in spec["env"]:
            match entry:
                case {"value": text}:
                    value = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)
                case {"valueFrom": {"secretKeyRef": {"name": "dida", "key": key}}}:
                    value = self.secret[key]
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    value = pod_name
                case _:
                    raise AssertionError(f"unsupported variable: {entry}")
            variables[entry["name"]] = value
        return variables

    def _watch(self, pod):
        """Record it if the kubelet would kill a pod because of its probes."""
        kind = "startupProbe"
        failures = 0
        while pod.is_running:
            probe = self._specs[pod][kind]
            if self.passes(pod, kind):
                kind = "livenessProbe"
                failures = 0
            else:
                failures += 1
            if failures == probe["failureThreshold"]:
                self.failed_probes.append((pod.name, kind))
            time.sleep(probe.get("periodSeconds", 10))
