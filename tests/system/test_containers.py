"""What `make containers` cannot play on an engine, imitated in namespaces: `make chaos SCENARIO=kubernetes`."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing

import pytest
from attrs import evolve

from tests.support.containers.compose import Compose
from tests.support.containers.kubernetes import Kubernetes
from tests.support.containers.runtime import Image, Runtime, stop
from tools.harness.hosts import Unmakeable
from tools.harness.machines import DIDA
from tools.harness.nodes import ROOT, environment, until
from tools.scenarios.bank import check_out

SERVERS = ("host1", "host2", "host3")
PLACE_ORDER = 'from shop.tasks import place_order; print(place_order(["tea", "cup"]).get(timeout=60))'
SETTINGS = '[app]\ncelery = "shop:app"\nfork = true\n\n[queues.mail]\nconcurrency = {concurrency}\n'
SERVICE_LINKS = {"DIDA_PORT": "tcp://10.77.0.250:2000", "DIDA_SERVICE_HOST": "10.77.0.250", "DIDA_SERVICE_PORT": "2000"}
"""What Kubernetes gives an ordinary pod if a Service named dida has an address."""


@pytest.fixture
def runtime(tmp_path):
    if os.geteuid() != 0 or not all(map(shutil.which, ("bwrap", "tini"))):
        pytest.skip("it needs root, bubblewrap and tini")
    try:
        created = Runtime(tmp_path)
    except Unmakeable as error:
        pytest.skip(str(error))
    with closing(created):
        yield created


@pytest.fixture
def secrets(tmp_path):
    text = subprocess.run([*DIDA, "secrets"], cwd=tmp_path, env=environment(), capture_output=True, text=True).stdout
    return dict(re.findall(r"^(\w+)=(.+)$", text, re.MULTILINE))


def await_health(container):
    deadline = time.monotonic() + 90
    while (done := container.exec("dida", "status", "--check")).returncode:
        assert time.monotonic() < deadline, done.stdout + done.stderr
        time.sleep(1)


def assert_refused(container, reason):
    assert container.wait() != 0
    assert reason in container.logs().splitlines()[-1]
    assert "Traceback" not in container.logs()


class Scenario:
    """The life of a cluster on Kubernetes, while a web pod sends Celery tasks and flows."""

    def __init__(self, runtime, secrets):
        self.runtime = runtime
        self.secrets = secrets
        self.cluster = Kubernetes(runtime, dict(secrets))
        self.first_image = self._image("VERSION = 1", concurrency=10)
        self.second_image = self._image("VERSION = 2", concurrency=20)
        self.broken_image = self._image("import a_missing_library", concurrency=30)
        self.admin = self._client("admin", "DIDA_ADMIN_TOKEN", "sleep", "infinity")
        self.web = None

    def _image(self, release, concurrency):
        files = {
            "/app/shop.py": ROOT / "tests/support/containers/shop.py",
            "/app/release.py": self.runtime.file(release),
            "/app/dida.toml": self.runtime.file(SETTINGS.format(concurrency=concurrency)),
        }
        return evolve(Image.read(), directory="/app", files=files)

    def _client(self, name, token, *command):
        variables = {**self.cluster.worker_variables(), **SERVICE_LINKS, "DIDA_TOKEN": self.secrets[token]}
        return self.runtime.run(
            name, self.first_image, command, variables, {"/tmp": self.runtime.temporary_directory()}
        )

    def dida(self, *arguments):
        return [json.loads(line) for line in self.admin.output_of("dida", *arguments, "-o", "ndjson").splitlines()]

    def events(self, event, containers=None):
        logs = "".join(container.logs() for container in containers or self.runtime.containers)
        return re.findall(rf"<{event} (.+)>", logs)

    def await_progress(self):
        """Wait until work of each kind, sent from now on, has reached a worker."""
        earlier = set(self.events("acknowledged"))

        def kinds():
            names = (set(self.events("acknowledged")) - earlier) & set(self.events("began"))
            return {name.partition("-")[0] for name in names}

        self.web.await_condition("gets its work done", lambda: kinds() == {"once", "late", "flow"})

    def await_mail_concurrency(self, expected):
        def is_applied():
            time.sleep(2)
            return {queue["name"]: queue.get("concurrency") for queue in self.dida("queue", "list")}["mail"] == expected

        until(f"the queue's concurrency is {expected}", is_applied, 90)

    def start_servers(self):
        """The order is random, and the numbers of the log files record it."""
        *early, last = random.sample(range(3), 3)
        for pod in [self.cluster.start_server(ordinal) for ordinal in early]:
            self.cluster.await_probe(pod, "startupProbe")
            pod.await_condition("names the missing server", lambda pod=pod: f"dida-{last}.dida" in pod.logs())
            assert not self.cluster.passes(pod, "readinessProbe")
        self.cluster.start_server(last)
        self.cluster.await_ready(*self.cluster.servers.values())

    def start_load(self):
        self.web = self._client("web", "DIDA_RUNNER_TOKEN", "python", "-c", "import shop; shop.serve()")
        self.web.await_condition("has sent work", lambda: self.events("(?:acknowledged|refused)", [self.web])[2:])
        assert self.events("refused", [self.web]) == []

    def scale(self, replicas):
        self.cluster.scale(replicas, self.first_image)
        for pod in self.cluster.workers:
            pod.await_condition("gets work", lambda pod=pod: self.events("began", [pod]))

    def roll_out_broken_image(self):
        """The new pod never becomes ready, so the rollout stalls, and undoing it leaves the old pods as they are."""
        pod = self.cluster.start_worker(self.broken_image)
        until("the broken pod exits", lambda: not pod.is_running or self.cluster.passes(pod, "readinessProbe"), 120)
        assert not pod.is_running
        assert pod.wait() != 0
        assert "a_missing_library" in pod.logs()
        self.cluster.await_ready(*self.cluster.workers)

    def lose_first_volume(self):
        self.admin.output_of("dida", "commit", "--write", "witness=kept")
        self.cluster.servers[0].kill()
        shutil.rmtree(self.runtime.folder / "data-dida-0")
        self.cluster.await_ready(self.cluster.start_server(0))
        await_health(self.cluster.servers[0])
        assert self.cluster.servers[0].output_of("dida", "get", "witness") == "kept"

    def rotate_token(self, image):
        self.cluster.secret["DIDA_WORKER_TOKEN"] = self.admin.output_of("dida", "token", "new", "worker", "worker-2")
        self.cluster.roll(image)
        self.admin.output_of("dida", "token", "revoke", "worker")
        self.await_progress()
        self.assert_first_token_is_refused()

    def assert_first_token_is_refused(self):
        assert_refused(self._client("outdated", "DIDA_WORKER_TOKEN", "dida", "worker"), "token")

    def check_outcomes(self, killed_tasks=0):
        """Stop the load. Only a task without acks_late on a killed worker may fail, and its sender must be told."""
        stop(self.web)
        acknowledged = set(self.events("acknowledged", [self.web]))
        failed = set(self.events("WorkerLostError", [self.web]))
        assert len(failed) <= killed_tasks
        assert all(name.startswith("once") for name in failed)
        assert set(self.events("returned", [self.web])) == acknowledged - failed
        starts = Counter(self.events("began"))
        assert acknowledged - failed <= set(starts)
        assert [name for name, count in starts.items() if name.startswith("once") and count > 1] == []
        assert self.dida("runs", "--phase", "parked") == []

    def check_cluster(self):
        await_health(self.admin)
        until("only the living workers are listed", lambda: len(self.dida("workers")) == len(self.cluster.workers), 90)
        assert self.cluster.failed_probes == []
        for container in self.runtime.containers:
            assert not any(secret in container.logs() for secret in self.secrets.values())


@pytest.mark.release
@pytest.mark.smoke
@pytest.mark.timeout(600)
def test_the_short_scenario_on_kubernetes(runtime, secrets):
    scenario = Scenario(runtime, secrets)
    scenario.start_servers()
    scenario.start_load()
    scenario.scale(2)
    scenario.scale(1)
    scenario.roll_out_broken_image()
    scenario.lose_first_volume()
    scenario.rotate_token(scenario.second_image)
    scenario.check_outcomes()
    scenario.check_cluster()


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_whole_scenario_on_kubernetes(runtime, secrets):
    scenario = Scenario(runtime, secrets)
    cluster = scenario.cluster
    scenario.start_servers()
    scenario.start_load()
    scenario.scale(8)
    scenario.scale(2)
    scenario.await_mail_concurrency(10)

    # A slow task delays the end of its pod, and is not interrupted.
    slow = scenario.admin.output_of("python", "-c", "import shop; print(shop.once.delay('once-slow', 20).id)")
    until("the slow task has begun", lambda: "once-slow" in scenario.events("began"), 60)
    cluster.roll(scenario.second_image, while_mixed=scenario.await_progress)
    scenario.admin.output_of("python", "-c", f"import shop; shop.app.AsyncResult('{slow}').get(timeout=30)")
    assert scenario.dida("runs", "--phase", "parked") == []
    scenario.roll_out_broken_image()
    scenario.await_mail_concurrency(20)

    # The first image cannot replay a flow that has taken the patch, so that flow waits for the second to return.
    held = scenario.admin.output_of("python", "-c", "import dida; print(dida.connect().submit('order', 'held').id)")
    until("the flow has taken the patch", lambda: "receipt-held" in scenario.events("began"), 60)
    cluster.roll(scenario.first_image, while_mixed=scenario.await_progress)
    scenario.admin.output_of("dida", "signal", held, "go")
    scenario.await_mail_concurrency(10)
    assert held in json.dumps(scenario.dida("runs", "--phase", "parked"))
    scenario.rotate_token(scenario.second_image)
    until("the parked flow goes on", lambda: "held" in scenario.events("began"), 60)

    scenario.lose_first_volume()
    scenario.assert_first_token_is_refused()
    for ordinal in (2, 1, 0):
        stop(cluster.servers[ordinal])
        cluster.await_ready(cluster.start_server(ordinal))
        scenario.await_progress()
    scenario.check_outcomes()

    scenario.start_load()
    cluster.workers.pop().kill()
    cluster.scale(2, scenario.second_image)
    scenario.await_progress()
    scenario.check_outcomes(killed_tasks=2)
    scenario.check_cluster()


@pytest.mark.long
def test_a_cluster_from_the_previous_compose_file_starts_under_this_one(runtime, secrets):
    release = check_out("b2c9b1c", runtime.folder)
    subprocess.run([sys.executable, "-m", "compileall", "-q", release / "dida"], check=True)
    previous = Compose(runtime, release / "compose.yaml", {}, source=release)
    runtime.volume("invitation", 1000, 1000, 0o700)  # as the image of that release would have it
    (first,) = previous.up("host1")
    invitation = first.output_of("dida", "invite", "--role", "server", "-o", "value")
    first.output_of("tee", "/run/invitation/token", input=invitation)
    others = previous.up("host2", "host3")
    await_health(first)
    first.output_of("dida", "put", "witness", "kept")
    for server in (first, *others):
        server.signal(signal.SIGTERM)
    for server in (first, *others):
        server.wait()

    compose = Compose(runtime, ROOT / "compose.yaml", secrets)
    first, second, _ = compose.up(*SERVERS)
    assert second.output_of("dida", "get", "witness") == "kept"
    assert_refused(compose.start("worker"), "authority")
    compose.variables["DIDA_WORKER_TOKEN"] = first.output_of("dida", "token", "new", "worker", "worker")
    (worker,) = compose.up("worker")
    assert worker.output_of("python", "-c", PLACE_ORDER) == "paid 13"
    await_health(first)
