"""dida.toml and the profile."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.client.admin.declared import Declared
from dida.errors import UserError
from dida.functions.encoding import encode
from dida.machine.project.config import Project, load
from dida.protocols.wire.deployments import Manifest
from dida.supervisor.node_options import node_options


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_node_options(tmp_path, encoding):
    text = (
        'worker_nodes = 4\r\n[worker]\r\nthreads = 8\r\ndebug = true\r\n[gateway]\r\nhost = ["a", "b"]\r\ndebug = false'
    )
    (tmp_path / "f").write_bytes(text.encode(encoding))
    project = load(tmp_path / "f", Project)
    assert project.worker_nodes == 4
    assert node_options(project, "f") == ["worker.threads=8", "worker.debug", "http.host=a", "http.host=b"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b'Data = "d"', "unknown setting 'Data': did you mean data"),
        (b"storage-nodes = 0", "invalid storage-nodes: expected int >= 1"),
        (b"worker-nodes = 1\nworker_nodes = 2", "set twice"),
        (b"\ndata = d", "line 2"),
        (b"\n# caf\xe9", "line 2"),
        (b"[worker]\nthread = 1", "did you mean threads"),
        (b"[worker]\nthreads = 0", r"f \[worker\]: threads: invalid number '0'"),
        (b'[worker]\ndebug = "no"', "expected true or false"),
        (b'[storage]\ndata = "d"', "move it above the first table"),
        (b'[storage]\nid = "s"', "set by dida up"),
        (b'[scheduler]\nblobs = "b"', "move it above the first table"),
        (b'scheduler-nodes = 2\n[storage]\nmembership = "available"', 'a standby needs membership = "majority"'),
        (b'[storage]\nmembership = "majorty"', r"f \[storage\]: membership: .*'majorty'.*available or majority"),
        (b'[scheduler]\npolicy = "round_robin"', "policy: .*least-active, round-robin or affinity"),
        (b'[worker]\noperator-sandbox = "landlok"', "operator-sandbox: .*none, landlock or bwrap"),
        (b'[gateway]\nlog-format = "jsn"', "log-format: .*text or json"),
        (b'[storage]\nsync = "alwys"', "sync: .*always"),
        (b'[schedules.s]\noperators = "a"\ncron = "@reboot"', "@hourly, @daily"),
        (b"[queues.q]\nperkey = 1", "did you mean per-key"),
        (b"[queues]\nrate = 1", "rate is not a table"),
        (b'[queues.q]\nrate = "fast"', r"\[queues.q\]: invalid rate 'fast'"),
        (b'[schedules.s]\noperators = "a b"', "either cron or every"),
        (b'[schedules.s]\noperators = "a"\ncron = "61 * * * *"', "invalid cron"),
        (
            b'[schedules.s]\noperators = "a"\ncron = "0 25 * * *"',
            r"\(bad hour\): the fields are minute 0-59, hour 0-23",
        ),
        (b'[schedules.s]\noperators = "a"\ncron = "0 3"', "write five fields"),
        (b'[schedules.s]\ncatch_up = "some"', "choose from all, last, none"),
    ],
)
def test_mistakes(tmp_path, text, message):
    (tmp_path / "f").write_bytes(text)
    with pytest.raises(UserError, match=message):
        check(load(tmp_path / "f", Project))


def check(project):
    node_options(project, "f")
    Declared(project)


@pytest.mark.parametrize(
    ("cron", "warning"),
    [("@daily", ""), ("0 3 * * *", ""), ("0 3 * * * *", "hourly"), ("*/10 * * * * *", "every 10 seconds")],
)
def test_check_warns_of_a_sixth_cron_field(tmp_path, monkeypatch, cron, warning):
    monkeypatch.setattr("dida.cli.check._imported", lambda *folders, **options: Manifest())  # it starts a process
    (tmp_path / "f.toml").write_text(f'[schedules.nightly]\ncron = "{cron}"\noperators = ["Greet"]')
    done = CliRunner().invoke(main, ["check", str(tmp_path / "f.toml")])
    assert (done.exit_code, bool(done.stderr)) == (0, bool(warning))
    assert not warning or all(part in done.stderr for part in ("nightly", "first field is seconds", f"runs {warning}"))


def test_a_schedule_input_keeps_its_digits(tmp_path):
    path = tmp_path / "dida.toml"
    path.write_text('[schedules.fee]\nevery = 1.5\noperators = "charge"\ninput = {amount = +1_000.000000000000000010}')
    settings = Declared(load(path, Project)).schedules["fee"]
    assert (encode(settings["input"], "it"), settings["every"]) == ('{"amount":1000.000000000000000010}', 1.5)
