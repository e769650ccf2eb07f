"""A real S3 server: SeaweedFS. It listens on fixed ports, so it starts only where loopback is the only interface."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.harness.nodes import until

BUCKET = "media"
VARIABLES = {"AWS_ACCESS_KEY_ID": "dida", "AWS_SECRET_ACCESS_KEY": "dida", "AWS_ENDPOINT_URL": "http://127.0.0.1:8333"}


def can_start() -> bool:
    """Return True if SeaweedFS is installed, and this process has no network but loopback."""
    routes = Path("/proc/net/route")
    is_alone = routes.exists() and len(routes.read_text().splitlines()) <= 1
    return is_alone and "lo" in dict(socket.if_nameindex()).values() and shutil.which("weed") is not None


@contextmanager
def seaweed(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server with BUCKET, which clients reach with VARIABLES."""
    from obstore.exceptions import BaseError
    from obstore.store import S3Store

    assert can_start()
    keys = {"accessKey": VARIABLES["AWS_ACCESS_KEY_ID"], "secretKey": VARIABLES["AWS_SECRET_ACCESS_KEY"]}
    identity = {"name": "dida", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = (
        "-dir=. -ip=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=30 -s3"
        " -s3.config=s3.json -filer.localSocket=filer.sock -s3.localSocket=s3.sock -volume.minFreeSpace=100MiB"
    )
    store = S3Store(BUCKET, config=VARIABLES, client_options={"allow_http": True}, retry_config={"max_retries": 0})

    def has_bucket() -> bool:
        try:
            socket.create_connection(("127.0.0.1", 8333), 1).close()
            line = f"s3.bucket.create -name {BUCKET}\n".encode()
            subprocess.run(["weed", "shell", "-master=127.0.0.1:9333"], input=line, capture_output=True, timeout=30)
            store.put("ready", b"yes")
        except (OSError, BaseError):
            return False
        return True

    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(["weed", "server", *options.split()], cwd=folder, stdout=log, stderr=log)
    try:
        until("SeaweedFS has the bucket", has_bucket, 90)
        yield process
    finally:
        process.kill()
        process.wait()
