"""The output of `dida up` in the foreground: the supervisor's lines, and the work of this machine's workers.

Nobody may be reading the output, and the supervisor must still restart and stop its nodes. So no line waits for its
reader. `dida server` prints its nodes' logs in the same way.
"""

from __future__ import annotations

import os
import sys
from threading import Thread

from dida.base.addresses import Address
from dida.base.text import escape_controls
from dida.client.sync import unconnected
from dida.machine.project.locate import SystemState
from dida.supervisor.foreground.follower import Follower
from dida.supervisor.foreground.following import work_as_text
from dida.supervisor.foreground.output import Output
from dida.supervisor.foreground.streams import FLUSH_TIMEOUT, STDERR, STDOUT, discard
from dida.supervisor.layout import Layout
from dida.supervisor.reporter import Reporter


class Terminal:
    """Prints the supervisor's messages and the workers' activity, as both a `Reporter` and a `WorkDisplay`.

    Until `stop_blocking` is called, it passes all lines to `console`.
    """

    def __init__(self, console: Reporter) -> None:
        self._console = console
        self._outputs: dict[int, Output] = {}
        self._follower: Follower | None = None
        self._printer = Thread(target=self._print_work, name="work log", daemon=True)

    def say(self, text: str) -> None:
        if self._outputs:
            self._outputs[STDOUT].write(f"{escape_controls(text)}\n")
        else:
            self._console.say(text)

    def warn(self, text: str, prefix: str = "dida: ") -> None:
        if self._outputs:
            self._outputs[STDERR].write(f"{prefix}{escape_controls(text)}\n")
        else:
            self._console.warn(text, prefix)

    def relay(self, output: str) -> None:
        if self._outputs:
            self._outputs[STDOUT].write(output)
        else:
            self._console.relay(output)

    def follow(self, state: SystemState, layout: Layout) -> None:
        workers = layout.of_role("worker")
        hosts = {node.address.host for node in workers}
        self._follower = Follower(
            unconnected(state.urls, tls=state.tls or None),
            lambda worker: Address.parse(worker.url).host in hosts and "ephemeral" not in worker,
        )
        self._follower.start({node.id: str(node.address) for node in workers})

    def show(self) -> None:
        self._printer.start()

    def stop_blocking(self) -> None:
        """From now on, queue the lines that cannot be written at once."""
        if self._outputs or None in (sys.stdout, sys.stderr):
            return
        output = Output(is_json=False)
        errors = output if os.path.sameopenfile(STDOUT, STDERR) else Output(is_json=False, descriptor=STDERR)
        self._outputs = {STDOUT: output, STDERR: errors}

    def close(self) -> None:
        """Flush the remaining output. If nobody reads a stream, discard its output so that it cannot block the exit."""
        if self._follower is not None:
            self._follower.stop()
        if self._printer.is_alive():
            self._printer.join(FLUSH_TIMEOUT)
        stalled = [output for output in set(self._outputs.values()) if not output.flush()]
        for descriptor, output in self._outputs.items():
            if output in stalled:
                discard(descriptor)

    def _print_work(self) -> None:
        assert self._follower is not None
        for text in work_as_text(self._follower):
            self.relay(text)
