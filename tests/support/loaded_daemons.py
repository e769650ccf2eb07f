"""Three storage daemons on hosts of their own, without TLS, and a fourth host with a scheduler, a worker and a load."""

from tests.support.apps import write
from tests.support.loaded_cluster import ACTIONS, CLIENT, FILES, PATIENCE, SERVERS, LoadedMachines
from tools.harness.nodes import ROOT, TWISTD, until

STORAGE_PORT = 5001
WORKER_PORT = 4001
SCHEDULER_PORT = 2000


class LoadedDaemons(LoadedMachines):
    """`options` are those of the storage nodes."""

    def __init__(self, root, hosts, options=()):
        super().__init__(root, hosts)
        self._options = options
        self._members = [f"--storage={n}=s{n}@{self.host(n)}:{STORAGE_PORT}" for n in SERVERS]

    def begin(self, actions=ACTIONS):
        """Start all nodes, and then the load."""
        write(self._machines[CLIENT].folder, FILES)
        worker = f"{self.host(CLIENT)}:{WORKER_PORT}"
        scheduler = f"{self.host(CLIENT)}:{SCHEDULER_PORT}"
        self.start(*SERVERS)
        words = ["dida-worker", "--id=w1", f"--url={worker}", "--modules=shop"]
        self._processes["worker"] = self._twistd(CLIENT, "worker", words)
        words = ["dida-scheduler", "--id=sc1", f"--url={scheduler}", f"--worker=w1={worker}", *self._members]
        self._processes["scheduler"] = self._twistd(CLIENT, "scheduler", words)

        self.await_view(*SERVERS)
        for port in (WORKER_PORT, SCHEDULER_PORT):
            until(f"port {port} is ready", lambda port=port: self.status(CLIENT, port).get("ready"), PATIENCE)
        self._start_load(actions, {"DIDA_URL": scheduler})

    def start(self, *numbers):
        """Start storage nodes without waiting for them."""
        for number in numbers:
            names = [f"--id=s{number}", f"--replica={number}", f"--url={self.host(number)}:{STORAGE_PORT}"]
            words = ["dida-storage", *names, *self._members, *self._options]
            self._processes[number] = self._twistd(number, f"host{number}", words)

    def _twistd(self, number, log_name, words):
        variables = {"DIDA_INSECURE_NETWORK": "yes", "PYTHONPATH": str(ROOT)}
        return self._launch(number, log_name, [*TWISTD, "-n", *words], variables)

    def status(self, number, port=STORAGE_PORT):
        """Return a node's status, which is empty if it does not answer."""
        try:
            with self._hosts.connect(number, port) as netcat:
                return netcat.ask_object("status")
        except (OSError, EOFError):
            return {}

    def await_view(self, *numbers):
        """Wait until these storage nodes serve, in a view of just them."""
        ids = [f"s{number}" for number in numbers]

        def is_agreed():
            return all(status.get("ready") and status["alive"] == ids for status in map(self.status, numbers))

        until(f"the view is {ids}", is_agreed, PATIENCE)
