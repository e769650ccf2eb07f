"""Makes backups of real processes under load and faults, recovers each that verifies, and compares.

An even seed has one machine, and an odd one three servers with a bucket. Only commands and the public client are used.
"""

import json
import os
import shutil
import signal
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from random import Random
from threading import Event, Thread

import dida
from dida.errors import DidaError
from dida.process.clock import sleep, time_of_day
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

APP = """
import dida

@dida.task
def set_avatar(ctx: dida.Context, user: str, text: str) -> None:
    old = ctx.state.get(f"avatar/{user}", dida.Blob, default=None)
    ctx.state.set(f"avatar/{user}", ctx.blobs.put(text.encode(), keep=True))
    if old is not None:
        ctx.blobs.delete(old)

@dida.task
def drop_file(ctx: dida.Context, file: dida.Blob) -> None:
    ctx.blobs.delete(file)

@dida.task
def invoice(number: int) -> int:
    return number
"""
GRACE = "blob-grace = 600"
USERS = ("ada", "bo", "cy", "di")
FORGETTING_SECONDS = 35
"""After this time, no storage node lists a scheduler that is down."""
AGE_SECONDS = 3600
"""This is longer than any seed takes."""


@dataclass
class Promise:
    """What had been acknowledged when a backup began."""

    avatars: dict[str, int]
    files: dict[str, dida.Blob]
    """Kept files by content. Those of customers have a record, and the handles of the others are only known here."""
    erased: dict[str, dida.Blob]
    runs: list[str]
    event: str = ""


class Sweep:
    def __init__(self, folder, seed, s3):
        self.findings = []
        self.is_cluster = bool(seed % 2)
        self._folder, self._rng, self._s3 = folder, Random(seed), s3
        self._env = s3.variables | {"DIDA_BACKUP_PASSPHRASE": "correct horse"}
        self._dest = "s3://backups/shop" if self.is_cluster else str(folder / "backups")
        self._hosts = [f"127.0.{60 + seed % 100}.{number}" for number in (1, 2, 3)]
        self._machines, self._servers = [], []
        self._now = Promise({}, {}, {}, [])
        self._promises = {}
        self._numbers = count(1)
        self._ports = min(free_port() for _ in range(16))

    def events(self):
        """Return a seed's events. A backup follows each of them, or is made in the middle of it."""
        faults = ["restart_server", "replace_server"] if self.is_cluster else ["lose_scheduler"]
        events = ["mistype", "erase_customer", "go_on", "go_on", *faults]
        self._rng.shuffle(events)
        return events

    def play(self, events):
        """Return the broken promises."""
        try:
            self._found_cluster() if self.is_cluster else self._start_machine()
            self._servers[0]("deploy")
            with self._load():
                for event in ["go_on", *events]:
                    self._add_customer()
                    self._now.event = event
                    getattr(self, event)()
            for machine in self._machines:
                machine.power_off()
            self._recover_all()
        finally:
            for machine in self._machines:
                machine.power_off()
        return self.findings

    # --- the system -----------------------------------------------------------------------------

    def _machine(self, host="localhost"):
        self._machines.append(machine := Machine(self._folder / f"m{len(self._machines)}", host))
        (machine.folder / "shop.py").write_text(APP)
        return machine

    def _configure(self, machine, top, tables=""):
        text = f'{top}\nworker-nodes = 1\n[app]\nmodules = ["shop"]\n[scheduler]\n{GRACE}\n{tables}'
        (machine.folder / "dida.toml").write_text(text)

    def _start_machine(self):
        self._servers = [machine := self._machine()]
        ports = f"ports = {self._ports}\nhttp = {self._ports + 15}"
        self._configure(machine, f'data = "data"\nrestart = "never"\nstorage-nodes = 1\n{ports}')
        machine("up --detach", self._env)

    def _found_cluster(self):
        """Start three servers, and add the blob store later, as the manual describes."""
        self._servers = founder, *others = [self._machine(host) for host in self._hosts]
        cluster = f"[cluster]\nservers = {self._hosts}"
        self._configure(founder, f"ports = {self._ports}", cluster)
        founder(f"up --host {founder.name} --detach", self._env)
        for server in others:
            self._configure(server, "")
            server.join(founder, "server", env=self._env)
        founder.becomes("healthy")
        for server in self._servers:
            top = 'blobs = "s3://blobs/values"' + f"\nports = {self._ports}" * (server is founder)
            self._configure(server, top, cluster * (server is founder))
            self._restart(server)

    def _restart(self, server):
        server("down")
        server("up --detach", self._env)
        self._await_nodes(server)

    def _await_nodes(self, server):
        def are_ready():
            nodes = [node for node in self._nodes(server) if node["role"] != "http"]
            return all(node["state"] == "ready" for node in nodes) and any(node.get("leading") for node in nodes)

        try:
            until("all nodes are ready", are_ready)
        except AssertionError:
            raise AssertionError(server.run("status")[1]) from None

    def _nodes(self, server):
        with suppress(ValueError):
            return json.loads(server.run("status -o json")[1])["nodes"]
        return []

    def _leader(self):
        leaders = [node["url"] for node in self._nodes(self._servers[1]) if node.get("leading")]
        return next((server for server in self._servers for url in leaders if f"{server.name}:" in url), None)

    def _call(self, action):
        """Repeat an action with a new client until it succeeds, and return its result."""

        problems = []

        def attempt():
            try:
                with self._servers[-1].connect() as d:
                    return [action(d)]
            except DidaError as problem:
                problems.append(problem)

        try:
            return until("the system serves", attempt)[0]
        except AssertionError as late:
            raise late from problems[-1]

    # --- the load -------------------------------------------------------------------------------

    @contextmanager
    def _load(self):
        done = Event()

        def upload(user):
            numbers = count(1)
            while not done.is_set():
                with suppress(DidaError, dida.RunFailed, AttributeError), self._servers[-1].connect(deadline=5) as d:
                    while not done.is_set():
                        number = next(numbers)
                        d.call("set_avatar", user, f"{user} {number}")
                        self._now.avatars[user] = number
                done.wait(0.5)

        threads = [Thread(target=upload, args=[user]) for user in USERS]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()

    def _add_customer(self):
        number = next(self._numbers)
        for name in (f"passport/{number}", f"contract {number}"):
            self._now.files[name] = self._call(lambda d, name=name: d.blobs.put(name.encode(), keep=True))
        key = f"passport/{number}"
        self._call(lambda d: d.state.set(key, self._now.files[key]))
        # A lost machine takes the last second's plain runs with it, so only a durable one is promised.
        self._now.runs.append(self._call(lambda d: d.options(durable=True).submit("invoice", number).result(30).id))

    def _back_up(self):
        now = self._now
        promise = Promise(dict(now.avatars), dict(now.files), dict(now.erased), list(now.runs), now.event)
        text = self._rng.choice(self._servers).run(f"backup create {self._dest}", self._env)[1]
        for line in text.splitlines():
            if line.startswith("saved "):
                self._promises[line.split()[1]] = promise
        if "has lost" in text:
            self.findings.append(f"{now.event}: a file counts as lost: {text}")

    # --- events ---------------------------------------------------------------------------------

    def go_on(self):
        sleep(self._rng.random())
        self._back_up()

    def mistype(self):
        files = [file for server in self._servers if (file := server.folder / "dida.toml").exists()]
        valid = [file.read_text() for file in files]
        for file, text in zip(files, valid, strict=True):
            file.write_text(f"worker-node = 2\n{text}")
        self._back_up()
        for file, text in zip(files, valid, strict=True):
            file.write_text(text)

    def erase_customer(self):
        """Follow the manual's steps for the oldest customer, whose file is in the last backup."""
        key = next(name for name in self._now.files if name.startswith("passport/"))
        file = self._now.files.pop(key)
        self._call(lambda d: d.state.delete(key))
        self._call(lambda d: d.options(durable=True, tags={"customer": key}).call("drop_file", file))
        self._call(lambda d: d.delete_runs(tags={"customer": key}))
        self._now.erased[key] = file
        self._back_up()

    def lose_scheduler(self):
        (machine,) = self._servers
        os.kill(machine.nodes()["sc1"]["pid"], signal.SIGKILL)
        sleep(FORGETTING_SECONDS)
        self._back_up()
        machine("restart sc1")

    def restart_server(self):
        self._restart(self._rng.choice(self._servers))
        self._back_up()

    def replace_server(self):
        """Replace the founder with an empty machine, and let that lead."""
        self._servers[0].power_off()
        until("another server leads", lambda: self._leader() in self._servers[1:])
        self._servers[0] = new = self._machine(self._hosts[0])
        new.join(self._servers[1], "server", env=self._env)
        self._await_nodes(new)
        for _ in range(4):
            if (leader := until("a server leads", self._leader)) is new:
                break
            self._hand_over(leader, new)
        assert leader is new
        self._back_up()

    def _hand_over(self, leader, successor):
        """Restart the leader's scheduler while the third one is paused. Which standby reads first is not random."""
        (third,) = (server for server in self._servers if server not in (leader, successor))
        paused = self._scheduler_of(third)["pid"]
        restarted = self._scheduler_of(leader)["id"]
        os.kill(paused, signal.SIGSTOP)
        try:
            leader(f"restart {restarted}", self._env)
        finally:
            os.kill(paused, signal.SIGCONT)
        self._await_nodes(successor)

    def _scheduler_of(self, server):
        return next(n for n in self._nodes(server) if n["role"] == "scheduler" and f"{server.name}:" in n["url"])

    # --- the recoveries -------------------------------------------------------------------------

    def _recover_all(self):
        text = self._machines[0].run(f"backup verify {self._dest} -o json", self._env)[1]
        verdicts = json.JSONDecoder().raw_decode(text[text.index("{") :])[0]["backups"]
        assert len(verdicts) == len(self._promises) > 1, text
        for verdict in verdicts:
            promise = self._promises[verdict["name"]]
            kinds = {gap["kind"] for gap in verdict.get("gaps", ())}
            if not verdict["ok"] or (kinds and promise.event != "lose_scheduler"):
                self.findings.append(f"{promise.event}: a healthy system's backup {verdict['summary']}")
                continue
            broken = self._recover(verdict["name"], promise, kinds, verdict.get("unsaved_files", ()))
            self.findings += (f"{promise.event}: {text}" for text in broken)

    def _recover(self, name, promise, gaps, unsaved):
        for path in [path for path in self._s3.objects if path.startswith("/blobs/")]:
            self._s3.change(path, None)
        machine = self._machine(self._hosts[0] if self.is_cluster else "localhost")
        host = f"--host {machine.name}" * self.is_cluster
        status, text = machine.run(f"recover {self._dest} --at {name} {host}", self._env)
        if status:
            return [f"a verified backup does not recover: {text}"]

        config = machine.folder / "dida.toml"
        text = config.read_text() if config.exists() else f"[scheduler]\n{GRACE}"
        config.write_text(text.replace(GRACE, "blob-grace = 1"))
        machine("up --detach", self._env)
        try:
            with machine.connect() as d:
                self._await_expiry(d, machine)
                return list(_compare(d, promise, gaps, unsaved))
        finally:
            machine.power_off()
            shutil.rmtree(machine.folder / "data", ignore_errors=True)

    def _await_expiry(self, d, machine):
        """Wait until the store has dropped a file that was released after the recovery."""
        with suppress(DidaError):  # the backup has named no store
            canary = d.blobs.put(b"canary", keep=True)
            d.blobs.delete(canary)
            self._age_files(machine)
            until("the grace period has passed", lambda: _content(d, canary) is None)
            sleep(1)

    def _age_files(self, machine):
        """Make the store's files older, since the time by which they expire lags by the age of the backup."""
        then = int(time_of_day()) - AGE_SECONDS
        for file in (machine.folder / "data/blobs").rglob("*"):
            with suppress(FileNotFoundError):
                os.utime(file, (then, then))
        with self._s3.lock:
            self._s3.times.update((path, then) for path in self._s3.objects if path.startswith("/blobs/"))


def _content(d, file):
    with suppress(DidaError), d.blobs.open(file) as stream:
        return stream.read().decode()
    return None


def _compare(d, promise, gaps, unsaved):
    """Yield the promises that a recovered system breaks, apart from the gaps and files that were named."""
    named = {name[:64] for name in unsaved} if "store" in gaps else set()
    for user, number in promise.avatars.items():
        file = d.state.get(f"avatar/{user}", dida.Blob, default=None)
        content = file and _content(d, file)
        is_named = file and file.reference.split(":")[2] in named
        if not is_named and (not content or int(content.split()[1]) < number):
            yield f"the avatar {number} of {user} is {content}"

    for text, file in promise.files.items():
        has_record = text.startswith("passport/")
        is_named = "store" in gaps and (not has_record or file.reference.split(":")[2] in named)
        if (has_record and d.state.get(text, dida.Blob, default=None) != file) or not (is_named or _content(d, file)):
            yield f"the file {text} is gone"

    for key, file in promise.erased.items():
        if _content(d, file) or d.state.get(key, dida.Blob, default=None):
            yield f"the erased {key} is back"

    found = {run["run"] for run in d.runs(operator="invoice").runs}
    if "history" not in gaps and not found.issuperset(promise.runs):
        yield "the history lacks runs"
