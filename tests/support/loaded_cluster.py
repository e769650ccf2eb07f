"""Three `dida server` processes, a `dida worker`, and a client that commits and starts durable runs without a pause."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPConnection
from typing import NamedTuple

from dida.base.addresses import Address
from dida.client.connections.sockets import Connection
from dida.protocols.security.client import Access
from dida.protocols.security.server_secret import VARIABLE, ServerSecret
from tests.support.apps import write
from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import until

SERVERS = (1, 2, 3)
CLIENT = 4
"""The number of the machine with the worker and the client."""
PATIENCE = 120
ACTIONS = ("write", "swap", "commit", "submit", "run")
"""What the load can repeat, each in a thread of its own."""
FILES = {
    "dida.toml": '[app]\nmodules = ["shop"]\n',
    "shop.py": """
        import dida

        @dida.operator(atomic=True, retries=20)  # its read fails if an outage outlasts the deadline
        def pay(ctx: dida.Context, name: str) -> int:
            return ctx.state.update(f"paid/{name}", int, lambda n: n + 1, default=0)

        @dida.flow
        async def order(flow: dida.Flow, name: str) -> int:
            await flow.sleep(1)
            return await flow.call(pay, name)
    """,
    "load.py": """
        import itertools, os, sys, time
        from concurrent.futures import ThreadPoolExecutor
        import dida

        client = dida.connect()
        commits, runs = [], {}

        def write(name):
            client.storage.write(name, "1")
            commits.append(name)
            assert client.storage.read(name).value == "1", name

        def swap(name):
            assert client.storage.create(name, "0"), name
            assert client.storage.update_if_value_is(name, "0", "1"), name
            commits.append(name)

        def commit(name):
            client.storage.transact(lambda tx: tx.update(name, int, lambda n: 1, default=0))
            commits.append(name)

        def submit(name):
            runs[name] = client.options(durable=True).submit("order", name).id

        def run(name):
            runs[name] = client.options(durable=True).submit("pay", name).id
            client.find(runs[name]).result(timeout=10)

        def repeat(action):
            for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count()):
                began = time.monotonic()
                try:
                    action(f"{action.__name__}-{number}")
                except (dida.DidaError, TimeoutError) as problem:
                    os.write(1, f"error {began} {time.monotonic()} {action.__name__} {problem!r}\\n".encode())
                else:
                    os.write(1, f"{action.__name__} {began} {time.monotonic()}\\n".encode())
                time.sleep(0.2)

        actions = [globals()[name] for name in sys.argv[1:]]
        with ThreadPoolExecutor(len(actions)) as threads:
            list(threads.map(repeat, actions))
        with dida.connect(deadline=60) as client:
            for name in commits:
                assert client.state.get(name, int, default=0) == 1, f"{name} is lost"
            for name, id in runs.items():
                assert client.find(id).result(timeout=60).output == "1", name
                assert client.state.get(f"paid/{name}", int) == 1, name
        print(f"all {len(commits)} acknowledged commits are there, and all {len(runs)} durable runs took effect once")
    """,
}


class Request(NamedTuple):
    """One action of the load. The times are those of the monotonic clock."""

    action: str
    began: float
    ended: float
    error: str = ""


class LoadedMachines:
    """Each machine has one of the `hosts`, or without them a loopback address. A subclass starts the nodes."""

    def __init__(self, root, hosts=None):
        self._root, self._hosts = root, hosts
        self._processes = {}
        self._load = None
        self._client_variables = {}
        self._machines = {}
        for number in (*SERVERS, CLIENT):
            prefix = ["ip", "netns", "exec", hosts.name(number)] if hosts else ["env"]
            self._machines[number] = Machine(root / f"host{number}", self.host(number), prefix)

    def host(self, number):
        return self._hosts.address(number) if self._hosts else f"127.78.{os.getpid() % 250}.{number}"

    def _launch(self, number, log_name, words, variables):
        with (self._root / f"{log_name}.log").open("a") as log:
            variables = variables | {"DIDA_HOST": self.host(number)}
            return self._machines[number].popen(words, variables, stdout=log, stderr=subprocess.STDOUT)

    def log(self, name):
        """Return the output of `host1`, `worker`, `load` and so on."""
        return (self._root / f"{name}.log").read_text()

    def _start_load(self, actions, variables):
        self._client_variables = variables
        self._load = self._launch(CLIENT, "load", [sys.executable, "load.py", *actions], variables)
        self.await_service(time.monotonic())

    def kill(self, *numbers):
        for number in numbers:
            self._machines[number].power_off()
            self._processes.pop(number).wait()

    def client_verdict(self):
        """Return the first line of `dida status` on the client's machine."""
        return self._machines[CLIENT].run("status", self._client_variables)[1].splitlines()[0]

    def nodes(self):
        """Return the status of all nodes, as the client's machine sees it."""
        return json.loads(self._machines[CLIENT]("status -o json", self._client_variables))["nodes"]

    def connect(self, url):
        """Return an admin's connection from the client's host to a node."""
        access = Access.given(token=self._client_variables.get("DIDA_TOKEN"))
        return self._hosts.call(CLIENT, lambda: Connection(Address.parse(url), access, PATIENCE))

    def requests(self):
        """Return the requests of the load that have ended."""
        found = []
        for line in self.log("load").split("\n")[:-1]:
            match line.split(maxsplit=4):
                case ["error", began, ended, action, error]:
                    found.append(Request(action, float(began), float(ended), error))
                case [action, began, ended] if action in ACTIONS:
                    found.append(Request(action, float(began), float(ended)))
        return found

    def await_service(self, since, patience=PATIENCE):
        """Return the seconds from `since` until a commit, and until a durable run, has both begun and succeeded."""

        def delay_of(action):
            assert self._load.poll() is None, self.log("load")[-2000:]
            lines = [line.split() for line in self.log("load").split("\n")[:-1] if line.startswith(f"{action} ")]
            return next((float(ended) - since for _, began, ended in lines if float(began) > since), None)

        commit = until("a commit succeeds", lambda: delay_of("commit"), patience)
        return commit, until("a durable run succeeds", lambda: delay_of("run"), patience)

    def check_load(self):
        """End the load, which checks all that was acknowledged, and return its summary."""
        (self._machines[CLIENT].folder / "stop").touch()
        assert self._load.wait(5 * PATIENCE) == 0, self.log("load")[-2000:]
        return self.log("load").splitlines()[-1]

    def close(self):
        for machine in self._machines.values():
            machine.power_off()
        for process in filter(None, (*self._processes.values(), self._load)):
            process.wait()


class LoadedCluster(LoadedMachines):
    """The servers have their default settings."""

    def __init__(self, root, hosts=None):
        super().__init__(root, hosts)
        self._secrets = ServerSecret.generate().variables

    def begin(self, actions=("commit", "submit", "run")):
        """Found the cluster, and start the load."""
        self.start(*SERVERS)
        self.await_ready(*SERVERS)
        write(self._machines[CLIENT].folder, FILES)
        worker = {"DIDA_URL": self._listed(), "DIDA_TOKEN": self._secrets["DIDA_WORKER_TOKEN"]}
        self._processes[CLIENT] = self._launch(CLIENT, "worker", [*DIDA, "worker"], worker)
        client = worker | {"DIDA_TOKEN": self._secrets["DIDA_ADMIN_TOKEN"]}
        self._start_load(actions, client)

    def _listed(self):
        return ",".join(map(self.host, SERVERS))

    def start(self, *numbers):
        """Start servers without waiting for them, and return the time."""
        began = time.monotonic()
        variables = {"DIDA_SERVERS": self._listed(), VARIABLE: self._secrets[VARIABLE]}
        for number in numbers:
            if self._hosts:
                self._hosts.set_link(number, "up")
            self._processes[number] = self._launch(number, f"host{number}", [*DIDA, "server"], variables)
        return began

    def stop(self, *numbers):
        for number in numbers:
            self._processes[number].send_signal(signal.SIGTERM)
        for number in numbers:
            assert self._processes.pop(number).wait(PATIENCE) == 0

    def unplug(self, *numbers):
        """Kill servers whose machines then neither answer nor refuse a connection."""
        for number in numbers:
            self._hosts.set_link(number, "down")
        self.kill(*numbers)

    def wipe(self, number):
        shutil.rmtree(self._machines[number].folder)
        self._machines[number].folder.mkdir()

    def stopped(self):
        return [number for number in SERVERS if number not in self._processes]

    def verdict(self, number):
        return self._machines[number].verdict()

    def readiness(self, number):
        """Return the status and the text of a server's `/readyz`."""

        def probe():
            with closing(HTTPConnection(self.host(number), 10_001, timeout=10)) as connection:
                connection.request("GET", "/readyz")
                with connection.getresponse() as response:
                    return response.status, response.read().decode()

        try:
            return self._hosts.call(number, probe) if self._hosts else probe()
        except OSError as problem:
            return 0, str(problem)

    def await_ready(self, *numbers):
        for number in numbers:
            until(f"host{number} is ready", lambda number=number: self.readiness(number)[0] == 200, PATIENCE)
