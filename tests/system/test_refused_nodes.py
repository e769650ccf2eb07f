"""Daemons that are started by hand, when one lacks a role at another."""

import os
import socket
import sys
from contextlib import closing

import pytest

import dida
from tests.support.releases import Nodes
from tools.harness.nodes import NodeProcess, free_port, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.system
needs_accounts = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or SECURED, reason="only root can become another account, without TLS"
)
ACCOUNT = 54321
AS_ACCOUNT = f"""
import os, socket

create = socket.socket.__init__

def create_as_account(self, *args, **kwargs):
    os.seteuid({ACCOUNT})
    try:
        create(self, *args, **kwargs)
    finally:
        os.seteuid(0)

socket.socket.__init__ = create_as_account
"""
"""Gives a process's sockets to another account, which may be unable to read the code."""


@needs_accounts
def test_a_refused_worker_says_so_and_keeps_its_reports(tmp_path):
    (tmp_path / "account").mkdir()
    (tmp_path / "account/sitecustomize.py").write_text(AS_ACCOUNT)
    with closing(Nodes(tmp_path)) as nodes:
        storage = nodes.storage(1, options=f"--access runner={ACCOUNT}").wait_ready()
        worker = nodes.start("worker", "w1", tree=f"{tmp_path / 'account'}:{os.getcwd()}").wait_ready()
        options = f"--worker w1={nodes.url('w1')} --storage 1=s1@{nodes.url('s1')}"
        scheduler = nodes.start("scheduler", "sc1", f"{options} --access runner={ACCOUNT}").wait_ready()
        storage.ask("write n 1")
        run = scheduler.ask("run n IncrementOperator").split()[1]

        until("the worker has a problem", lambda: worker.status().get("problems"))
        assert f"--access node={ACCOUNT}" in worker.status()["problems"][0]
        with dida.connect(nodes.url("sc1")) as d:
            assert d.health().verdict == "degraded"

        scheduler.kill()
        nodes.start("scheduler", "sc1", f"{options} --access node={ACCOUNT}").wait_ready()
        with dida.connect(nodes.url("sc1")) as d:
            assert d.find(run).outcome(30).output == "2"
        until("the problem is over", lambda: not worker.status().get("problems"))
        assert worker.status()["undelivered"] == 0


@needs_accounts
def test_the_puppetmasters_access_reaches_its_nodes_beside_a_running_pcs(tmp_path):
    pcs_port, port = free_port(), free_port()
    pcs = NodeProcess("dida-pcs", "--url", f"localhost:{pcs_port}", folder=tmp_path, port=pcs_port).wait_ready()
    options = ["--pcs", f"localhost:{pcs_port}", "--access", f"viewer={ACCOUNT}"]
    options += ["--first", f"storage s1 localhost:{port}", "--first", "wait 120000"]
    console = NodeProcess("puppetmaster", *options, folder=tmp_path, port=port)
    try:
        console.wait_ready().ask("write colour red")
        os.seteuid(ACCOUNT)
        try:
            connection = socket.socket()
        finally:
            os.seteuid(0)
        with connection:
            connection.settimeout(30)
            connection.connect(("127.0.0.1", port))
            connection.sendall(b"read colour\n")
            assert connection.recv(1000).startswith(b"ok red ")
    finally:
        console.end()
        pcs.end()
