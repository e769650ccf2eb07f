"""`make demo`: the checkout example completes an order although its worker and a storage node are killed."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import dida
from dida.machine.project.files import FOLDER
from dida.machine.project.locate import SystemState, read_state
from dida.machine.project.state import running_pid
from examples.checkout.payment_server import PaymentServer

EXAMPLE = Path(__file__).parent.parent / "examples" / "checkout"
BIN = Path(sys.executable).parent
TIMEOUT = 60.0
"""The longest that any part of the demo may take, in seconds."""
STOCK = 5
ORDERED = 2


class Bank(PaymentServer):
    """A payment provider that takes the money at the first request, but answers only once it is asked again."""

    def __init__(self) -> None:
        super().__init__()
        self.requests = 0
        self.has_charged = Event()

    def charge(self, order: str, key: str) -> str:
        """Record the charge. The server holds the lock of `changed` during this call."""
        payment = super().charge(order, key)
        self.requests += 1
        self.has_charged.set()
        self.changed.notify_all()
        self.changed.wait_for(lambda: self.requests > 1, TIMEOUT)
        return payment


def say(line: str = "") -> None:
    """Print a line at once."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def command(project: Path, *words: str) -> None:
    """Run the `dida` command in a project. Its output is shown only if it fails."""
    done = subprocess.run([BIN / "dida", *words], cwd=project, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"demo: dida {words[0]} has failed: {done.stderr.strip()}")


@contextmanager
def system(keep: bool) -> Iterator[tuple[Path, SystemState]]:
    """Run a copy of the example. With `keep` it stays up afterwards. If the demo fails, only its files stay."""
    project = Path(tempfile.mkdtemp(prefix="dida-demo-"))
    stays = False
    try:
        shutil.copytree(EXAMPLE / "operators", project / "operators")
        command(project, "up", "--detach", "--data", "data", "--restart", "never")
        state = read_state(project / FOLDER)
        assert state is not None
        yield project, state
        stays = keep
    except BaseException:
        say(f"The logs are in {project / FOLDER}.")
        raise
    finally:
        if not stays and running_pid(project / FOLDER) is not None:
            command(project, "down")
    if not keep:
        shutil.rmtree(project)


def place_order(d: dida.Client, bank: Bank) -> None:
    """Place an order, kill two nodes in the middle of its payment, and check the result."""
    d.state.set("stock/tea", STOCK)
    order = d.submit("checkout", {"id": "o1", "items": {"tea": ORDERED}})
    say(f"1. A customer orders {ORDERED} of our {STOCK} packets of tea, which starts the checkout flow.")
    if not bank.has_charged.wait(TIMEOUT):
        raise SystemExit(f"demo: the order has not reached the bank: it is {order.status().phase}")

    nodes = d.status()
    worker = next((node for node in nodes if node["role"] == "worker" and node.get("active")), None)
    storage = next((node for node in nodes if node["role"] == "storage" and node.get("ready")), None)
    if worker is None or storage is None:
        raise SystemExit("demo: the nodes do not answer: try again when the machine is less busy")
    say(f"2. The tea is reserved. Worker {worker['id']} has charged the card, and is waiting for the bank's answer.")
    for node in (worker, storage):
        os.kill(node["pid"], signal.SIGKILL)
    say(f"3. We kill worker {worker['id']} and storage node {storage['id']} with kill -9.")

    order.signal("approved", True)
    payment = order.value(TIMEOUT)
    say("4. The other worker repeats the payment request with the same idempotency key, and we approve the order.")
    charges = len(bank.paid())
    left = d.state.get("stock/tea", int)
    say(f"5. The order is complete ({payment}).")
    say()
    say(f"The bank got {bank.requests} requests and made {charges} charge. There are {left} packets left.")
    if charges != 1 or left != STOCK - ORDERED:
        raise SystemExit("demo: this result is wrong: please report it as a bug")


def show_next_steps(kept: list[tuple[str, str]]) -> None:
    """Say where to go from here, beginning with the hints for a system that was kept."""
    steps = [
        *(kept or [("make demo KEEP=1", "the same, and then look at it in the dashboard")]),
        ("less examples/checkout/operators/checkout.py", "the flow that has just run"),
        (f"{os.path.relpath(BIN)}/twistd -n puppetmaster < pmscripts/demo", "a script that starts and kills nodes"),
        ("less docs/guide/tutorial.md", "build such a shop yourself"),
    ]
    width = max(len(step) for step, _ in steps)
    say("\nNext:")
    for step, about in steps:
        say(f"  {step:{width}}  {about}")


def main() -> None:
    """Play the demo."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", action="store_true", help="leave the system and its dashboard running")
    keep = parser.parse_args().keep
    for name in [name for name in os.environ if name.startswith("DIDA_")]:
        del os.environ[name]  # they describe the user's own system
    say("Starting three storage nodes, two workers and a scheduler...\n")
    with Bank() as bank:
        os.environ.update(PAYMENTS_URL=bank.url, PAYMENTS_TIMEOUT=str(TIMEOUT), no_proxy="127.0.0.1")
        with system(keep) as (project, state), dida.connect(*state.urls, deadline=TIMEOUT) as d:
            place_order(d, bank)
    kept = [(state.http, "the order and the dead nodes"), (f"(cd {project} && {BIN}/dida down)", "stop the system")]
    show_next_steps(kept if keep else [])


if __name__ == "__main__":
    try:
        main()
    except dida.Error as problem:
        sys.exit(f"demo: {problem}")
    except KeyboardInterrupt:
        sys.exit(130)
