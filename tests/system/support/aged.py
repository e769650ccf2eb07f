"""Ages a system with many finished tasks."""

import os
import subprocess
import sys

from tests.system.support.starved import STUCK, running

AGE = int(os.environ.get("DIDA_AGE", "3000"))
AGEING = """
import sys
from benchmarks.common.load import pipelined
from benchmarks.scheduler.stand_ins import QUEUE, TASK, crowd, submission
from dida.machine.project.locate import read_state
from pathlib import Path

age, backlog = map(int, sys.argv[1:])
port = int(read_state(Path(".dida")).urls[0].rpartition(":")[2])
pipelined(port, [f"queue set {QUEUE}"], 1)
with crowd(port, 2, 200) as stand_ins:
    for done in range(0, age, 5000):
        stand_ins.call(stand_ins.send(min(5000, age - done)))
pipelined(port, [f"queue pause {QUEUE}"], 1)
pipelined(port, (f"#r {submission(f'backlog:{n}', TASK, n)}" for n in range(backlog)), 100, b"#r ok")
"""


def python(machine, program, *arguments, seconds=STUCK):
    with running(machine.popen([sys.executable, "-c", program, *map(str, arguments)], stdout=subprocess.PIPE)) as it:
        output = it.communicate(timeout=seconds)[0]
    assert it.returncode == 0
    return output.strip()
