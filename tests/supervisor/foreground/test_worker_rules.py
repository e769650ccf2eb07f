"""The settings, probes and deadlines of `dida worker`, without processes."""

import pytest
from twisted.internet.task import Clock

from dida.base.addresses import Address
from dida.errors import Unavailable, UserError
from dida.supervisor.foreground import network
from dida.supervisor.foreground.callback import CALLBACK_TIMEOUT, CallbackDeadline
from dida.supervisor.foreground.probes import Probes
from dida.supervisor.foreground.settings import WorkerSettings
from tools.harness.nodes import free_port

APP = '[app]\nmodules = "tasks"\n'


def test_flags_override_the_image_which_overrides_the_cluster(tmp_path):
    (tmp_path / "dida.toml").write_text(f'worker-nodes = 4\n{APP}[worker]\nthreads = 2\nmax_operators = 5\nlabel = "a"')
    cluster = {"worker": {"threads": 1, "max-operators": 1, "operator_timeout": 9}}
    settings = WorkerSettings(tmp_path, {"threads": 3, "label": ["b"]})
    options = settings.options(cluster, {"id": "w", "url": "localhost:1"})
    assert [options[name] for name in ("threads", "max-operators", "operator-timeout")] == [3, 5, 9]
    assert options.labels == ["b"]
    assert options.pool_size(8) == 8
    assert not options.app.app.reload


@pytest.mark.parametrize(("text", "error"), [("", r"has no \[app\]"), (f"{APP}[worker]\nthread = 1", "mean threads")])
def test_a_mistake_in_the_project_is_found_without_a_server(tmp_path, text, error):
    (tmp_path / "dida.toml").write_text(text)
    with pytest.raises(UserError, match=error):
        WorkerSettings(tmp_path, {})


def test_only_time_with_an_answering_scheduler_counts_against_the_call_back():
    deadline = CallbackDeadline(Address("10.1.2.3", 4001))
    for now, state in ((0, "registered"), (1, "not reached"), (999, "not reached"), (1000, "registered")):
        deadline.check({"a:2000": state}, now)
    with pytest.raises(Unavailable, match=r"10\.1\.2\.3:4001.*DIDA_HOST"):
        deadline.check({"a:2000": "registered"}, 1000 + CALLBACK_TIMEOUT)


def test_a_worker_that_is_not_ready_is_still_healthy():
    probes = Probes(Clock(), lambda: "stopping")
    lines = b"GET /healthz?x HTTP/1.1", b"GET /readyz HTTP/1.1", b"GET / HTTP/1.1", b"\xff"
    assert [probes.respond(line, None)[0][:3] for line in lines] == [b"200", b"503", b"404", b"405"]


def test_an_address_is_abandoned_only_when_its_name_has_another(monkeypatch):
    answers = iter([{"10.0.0.1"}, set(), {"10.0.0.2"}, {"10.0.0.2"}])
    monkeypatch.setattr(network, "_resolve", lambda name: next(answers))
    addresses = network.ServerAddresses()
    assert [addresses.abandoned(["a"]) for _ in range(4)] == [set(), set(), {"10.0.0.1"}, set()]


def test_only_a_default_port_moves_when_it_is_taken():
    port = free_port()
    with network.listen("127.0.0.1", None, port, "--port"), network.listen("127.0.0.1", None, port, "--port") as second:
        assert second.getsockname()[1] > port
        with pytest.raises(UserError, match="in use: choose another --port"):
            network.listen("127.0.0.1", port, 1, "--port")


def test_the_flag_queues_replaces_those_of_the_file_and_ignores_reserved_tables(tmp_path):
    (tmp_path / "dida.toml").write_text(f'{APP}[worker]\nqueues = "a,b"\n[workers.c]\nqueues = "c"')
    for flags, queues in (({}, ["a", "b"]), ({"queues": ["d"]}, ["d"]), ({"queues": []}, [])):
        assert WorkerSettings(tmp_path, flags).options({}, {"id": "w", "url": "localhost:1"}).queues == queues
