"""One machine's processes, membership and settings.

`pcs` is the process-creation service, which starts and watches the nodes. `project` reads `dida.toml` and the state in
`.dida`. `cluster` has the machine's keys, the member list and its membership state. Read `project.config` first.
"""
