"""The `dida` command line. Most of its commands need no reactor, and each imports what it needs when it runs.

Read `main` first.
"""

import os
import sys

if os.getpid() == 1 and os.path.basename(sys.argv[0]) == "dida":
    import signal

    # The kernel drops a signal that process 1 does not handle, and a container gets only one SIGTERM. So an image
    # without an init needs a handler before the imports, which take seconds on a busy machine.
    signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
