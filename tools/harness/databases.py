"""Temporary database servers from Debian's packages, on the loopback interface and without passwords."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from tools.harness.nodes import free_port

TIMEOUT = 120
"""Seconds for a server to start or stop."""


class NotInstalled(Exception):
    """A server's Debian package is missing."""


class Server:
    """A server that runs for the duration of a `with` block. Under root it runs as nobody."""

    package: str
    stop_signal = signal.SIGKILL

    def __enter__(self):
        self.port = free_port()
        self.folder = Path(tempfile.mkdtemp(prefix=f"{self.package}-"))
        self._account = "nobody" if os.getuid() == 0 else None
        self._process = None
        try:
            if self._account:
                shutil.chown(self.folder, self._account)
            self._initialize()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *problem):
        self.stop()
        shutil.rmtree(self.folder)

    def start(self):
        """Start the server on its existing data, and wait until it accepts connections."""
        self._spawn(self._command())
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                self.execute("SELECT 1")
                return
            except Exception as problem:
                if isinstance(problem, ImportError) or self._process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{self.package} did not start: {self._log()}") from problem
            time.sleep(0.05)

    def stop(self):
        """Stop the server without waiting for its clients."""
        self._end(self.stop_signal)

    def create_database(self, name):
        self.execute(f"CREATE DATABASE {name}")

    def execute(self, sql):
        with closing(self.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(sql)

    def _end(self, number):
        if self._process:
            self._process.send_signal(number)
            self._process.wait(TIMEOUT)

    def _spawn(self, command):
        folders = [*sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True), "/usr/sbin", "/usr/bin"]
        program = shutil.which(command[0], path=os.pathsep.join(folders))
        if program is None:
            raise NotInstalled(f"it takes Debian's {self.package}")
        with (self.folder / "log").open("a") as log:
            self._process = subprocess.Popen(
                [program, *command[1:]], user=self._account, cwd=self.folder, stdout=log, stderr=log
            )

    def _run(self, *command):
        self._spawn(command)
        assert self._process.wait(TIMEOUT) == 0, self._log()

    def _log(self):
        return (self.folder / "log").read_text()[-2000:]


class PostgreSQL(Server):
    package = "postgresql"
    user = "postgres"
    stop_signal = signal.SIGQUIT

    def __init__(self, fsync=False):
        self._fsync = fsync

    def connect(self, database="postgres"):
        import psycopg

        return psycopg.connect(host="127.0.0.1", port=self.port, user=self.user, dbname=database, autocommit=True)

    def restart(self):
        """End every connection, and return when the server accepts new ones."""
        self._end(signal.SIGINT)
        self.start()

    def demote(self, successor):
        """Stop once the replicas have everything, and follow the successor from the next start."""
        self._end(signal.SIGINT)
        (self.folder / "data/standby.signal").touch()
        with (self.folder / "data/postgresql.auto.conf").open("a") as settings:
            settings.write(f"primary_conninfo = 'host=127.0.0.1 port={successor.port} user={self.user}'\n")

    def kill(self):
        """Kill the postmaster and its backends, each of which has a process group of its own."""
        self._process.send_signal(signal.SIGSTOP)
        children = subprocess.run(
            ["pgrep", "-P", str(self._process.pid)], capture_output=True, text=True
        ).stdout.split()
        for child in children:
            os.kill(int(child), signal.SIGKILL)
        deadline = time.monotonic() + TIMEOUT
        for child in children:  # a new server refuses to start while one of them has the shared memory
            with suppress(FileNotFoundError):
                while "zombie" not in Path(f"/proc/{child}/status").read_text() and time.monotonic() < deadline:
                    time.sleep(0.01)
        self._end(signal.SIGKILL)

    def _initialize(self):
        self._run("initdb", "data", "--username=postgres", "--auth=trust", "--no-sync", "--locale=C", "--encoding=UTF8")

    def _command(self):
        address = ["-h", "127.0.0.1", "-p", str(self.port), "-k", ""]
        return ["postgres", "-D", "data", *address, "-N", "300", "-c", f"fsync={self._fsync}"]


class Standby(PostgreSQL):
    """A streaming replica of another PostgreSQL server."""

    def __init__(self, primary):
        super().__init__()
        self._primary = primary

    def switch_over(self):
        """Promote this server, and bring the former primary back on its own port as a read-only replica."""
        self._primary.demote(self)
        self.execute("SELECT pg_promote()")
        self._primary.start()

    def _initialize(self):
        source = ["-h", "127.0.0.1", "-p", str(self._primary.port), "-U", self.user]
        self._run("pg_basebackup", "-D", "data", *source, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")


class PgBouncer(Server):
    """A pooler in transaction mode, in front of all the databases of a PostgreSQL server."""

    package = "pgbouncer"
    user = PostgreSQL.user
    connect = PostgreSQL.connect

    def __init__(self, server):
        self._server = server

    def _initialize(self):
        lines = [
            "[databases]",
            f"* = host=127.0.0.1 port={self._server.port} user={self.user}",
            "[pgbouncer]",
            "listen_addr = 127.0.0.1",
            f"listen_port = {self.port}",
            "unix_socket_dir =",
            "auth_type = any",
            "pool_mode = transaction",
            "server_round_robin = 1",  # exposes any reliance on a session's state
        ]
        (self.folder / "pgbouncer.ini").write_text("\n".join(lines) + "\n")

    def _command(self):
        return ["pgbouncer", "pgbouncer.ini"]


class MariaDB(Server):
    """A server with MariaDB's built-in defaults, which include a collation that ignores case."""

    package = "mariadb-server"
    user = "root"

    def connect(self, database=None):
        import pymysql

        return pymysql.connect(host="127.0.0.1", port=self.port, user=self.user, database=database, autocommit=True)

    def _initialize(self):
        self._run("mariadb-install-db", *self._options(), "--auth-root-authentication-method=normal", "--skip-test-db")

    def _command(self):
        address = ["--bind-address=127.0.0.1", f"--port={self.port}", f"--socket={self.folder}/socket"]
        return ["mariadbd", *self._options(), *address]

    def _options(self):
        cheap = ["--innodb-log-file-size=16M", "--innodb-flush-log-at-trx-commit=2", "--debug-no-sync"]
        # A server that starts deletes all temporary tables in its tmpdir, even those of another server.
        folders = [f"--datadir={self.folder}/data", f"--tmpdir={self.folder}"]
        return ["--no-defaults", *folders, "--skip-name-resolve", *cheap]
