"""One link between living nodes breaks, on hosts in network namespaces, under a client that reaches all of them.

Only the scenario of a minute has limits in seconds. The others wait for events, so they pass on a busy machine.
"""

import shutil
import time
from contextlib import closing
from itertools import combinations, pairwise

import pytest

from dida.base.addresses import Address
from tests.support.loaded_cluster import ACTIONS, PATIENCE, SERVERS, LoadedCluster
from tests.support.loaded_daemons import STORAGE_PORT, LoadedDaemons
from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.netcat import object_of
from tools.harness.nodes import until

LINKS = list(combinations(SERVERS, 2))
OUTAGE = 60
LONGEST_PAUSE = 20
"""The seconds after which every request must succeed again."""
LONGEST_LATER_PAUSE = 4
"""From then on no request may sit out its timeout at the node that has left, which takes a write 4.5 s."""
LONGEST_RETURN = 10
"""The seconds after the repair within which all storage nodes must serve in one view."""
STEADY = 5
"""The seconds without a failure that count as lasting service. That is longer than a lease."""
COMMITTED_ACTIONS = tuple(action for action in ACTIONS if action != "write")
"""A refused connection counts as a crash, and a crash may lose a node's last plain writes."""

needs_nftables = pytest.mark.skipif(not shutil.which("nft"), reason="there is no nft command (Debian: nftables)")


def name_of(value):
    return "-".join(map(str, value)) if isinstance(value, tuple) else None


@pytest.fixture
def hosts():
    try:
        made = Hosts(4, 0)
    except Unmakeable as problem:
        pytest.skip(f"network namespaces can't be made here: {problem}")
    yield made
    made.end()


class Watch:
    """What an operator sees of one link. It monitors the storage nodes at both ends from now on."""

    def __init__(self, system, link):
        self._system, self._link = system, link
        by_host = {Address.parse(node["url"]).host: node for node in system.nodes() if node["role"] == "storage"}
        self._nodes = {number: by_host[system.host(number)] for number in SERVERS}
        self._monitors = {number: system.connect(self._nodes[number]["url"]) for number in link}
        for monitor in self._monitors.values():
            assert list(monitor.say("monitor views", PATIENCE)) == ["ok"]

    def check_reports(self):
        """Check that the log and the monitor of each end, and the status, name both ends."""
        for here, there in (self._link, self._link[::-1]):
            text = f"the link from {self._nodes[here]['id']} to {self._nodes[there]['id']} is broken"
            await_log(self._system, here, text)
            assert text in "\n".join(self._monitors[here].say("ping", PATIENCE))

        ends = " and ".join(f"{self._nodes[number]['id']} on {self._system.host(number)}" for number in self._link)
        verdict = self._system.client_verdict()
        assert verdict.startswith("degraded") and f"the link between {ends} is broken" in verdict, verdict

    def await_full_view(self):
        for node in self._nodes.values():
            with closing(self._system.connect(node["url"])) as connection:

                def is_in_full_view(connection=connection):
                    status = object_of(*connection.say("status", PATIENCE))
                    return status["ready"] and len(status["alive"]) == len(SERVERS)

                until(f"{node['id']} serves with all others", is_in_full_view, PATIENCE)

    def close(self):
        for monitor in self._monitors.values():
            monitor.close()


def await_log(system, number, text):
    until(f"host{number} logs: {text}", lambda: text in system.log(f"host{number}"))


def await_verdict(system, beginning):
    deadline = time.monotonic() + 60
    while not (verdict := system.client_verdict()).startswith(beginning):
        assert time.monotonic() < deadline, verdict
        time.sleep(1)


def await_steady_service(system):
    """Wait until every action has succeeded for `STEADY` seconds and ten times in a row, so on keys of all homes."""
    since = time.monotonic()

    def is_steady():
        requests = system.requests()
        calm_since = max([since, *(request.ended for request in requests if request.error)])
        for action in {request.action for request in requests}:
            starts = [request.began for request in requests if request.action == action and request.began > calm_since]
            if len(starts) < 10 or starts[-1] - starts[0] < STEADY:
                return False
        return True

    until("every request succeeds", is_steady)


def longest_pauses(system, start, end):
    """Return for each action the most seconds without a success between these times."""
    successes = [request for request in system.requests() if not request.error and start < request.ended < end]
    pauses = {}
    for action in ACTIONS:
        times = [start, *(request.ended for request in successes if request.action == action), end]
        pauses[action] = round(max(later - earlier for earlier, later in pairwise(times)), 1)
    return pauses


def check_recovery(daemons):
    """Check that all three serve again, and that nothing is lost that was acknowledged."""
    daemons.await_view(*SERVERS)
    daemons.await_service(time.monotonic())
    daemons.check_load()


@pytest.mark.smoke
def test_daemons_go_on_without_one_end_of_a_dropped_link_and_name_it(tmp_path, hosts):
    with closing(LoadedDaemons(tmp_path, hosts)) as daemons:
        daemons.begin(("swap", "commit", "run"))
        with closing(Watch(daemons, (2, 3))) as watch:
            hosts.drop_link(2, 3)
            daemons.await_view(1, 2)
            daemons.await_service(time.monotonic())
            watch.check_reports()

        hosts.repair_link(2, 3)
        check_recovery(daemons)
        await_verdict(daemons, "healthy")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("link", LINKS, ids=name_of)
@pytest.mark.parametrize("kind", [LoadedDaemons, LoadedCluster], ids=["daemons", "servers"])
def test_a_link_that_drops_for_a_minute_costs_one_pause(tmp_path, hosts, kind, link):
    with closing(kind(tmp_path, hosts)) as system:
        system.begin(ACTIONS)
        await_verdict(system, "healthy")
        with closing(Watch(system, link)) as watch:
            hosts.drop_link(*link)
            dropped_at = time.monotonic()
            time.sleep(LONGEST_PAUSE)
            watch.check_reports()
            time.sleep(max(0, dropped_at + OUTAGE - time.monotonic()))
            assert system.client_verdict().startswith("degraded")

            hosts.repair_link(*link)
            repaired_at = time.monotonic()
            watch.await_full_view()
            return_seconds = time.monotonic() - repaired_at

        await_verdict(system, "healthy")
        system.await_service(time.monotonic())
        summary = system.check_load()

    pauses = longest_pauses(system, dropped_at, repaired_at)
    later_pauses = longest_pauses(system, dropped_at + LONGEST_PAUSE, repaired_at)
    print(f"\nlongest pauses: {pauses}, and later {later_pauses}")  # noqa: T201
    print(f"back {return_seconds:.1f} s after the repair; {summary}")  # noqa: T201

    failures = [request for request in system.requests() if request.error]
    assert [request for request in failures if request.ended > dropped_at + LONGEST_PAUSE] == []
    assert max(pauses.values()) <= LONGEST_PAUSE
    assert max(later_pauses.values()) <= LONGEST_LATER_PAUSE
    assert return_seconds <= LONGEST_RETURN


@needs_nftables
@pytest.mark.release
@pytest.mark.smoke
def test_a_majority_survives_a_crash_after_two_seconds_of_refused_connections(tmp_path, hosts):
    """s2 and s3 take each other for dead. Unless they take that back, they are no majority without s1."""
    with closing(LoadedDaemons(tmp_path, hosts, ["--membership=majority"])) as daemons:
        daemons.begin(COMMITTED_ACTIONS)
        with hosts.firewall(2, 3, STORAGE_PORT, "refuse"), hosts.firewall(3, 2, STORAGE_PORT, "refuse"):
            time.sleep(2)
        await_steady_service(daemons)
        daemons.await_view(*SERVERS)

        daemons.kill(1)
        daemons.await_view(2, 3)
        daemons.await_service(time.monotonic())
        daemons.start(1)
        check_recovery(daemons)


@needs_nftables
@pytest.mark.release
@pytest.mark.smoke
@pytest.mark.parametrize("action", ["drop", "refuse"])
@pytest.mark.parametrize("link", [(1, 3), (3, 1), (2, 3)], ids=name_of)
def test_a_link_that_connects_one_way_keeps_a_node_out_even_if_that_restarts(tmp_path, hosts, link, action):
    """Without TLS a new connection needs one in the other direction, on which its maker vouches for it."""
    named = f"degraded: the link between s{min(link)} on {hosts.address(min(link))} and s3 on {hosts.address(3)}"
    with closing(LoadedDaemons(tmp_path, hosts)) as daemons:
        daemons.begin(ACTIONS if action == "drop" else COMMITTED_ACTIONS)
        with hosts.firewall(*link, STORAGE_PORT, action):
            daemons.await_view(1, 2)
            await_steady_service(daemons)
            await_verdict(daemons, named)

            daemons.kill(3)
            daemons.start(3)
            until("s3 has noticed the link", lambda: daemons.status(3).get("broken_links"))
            await_steady_service(daemons)
            await_verdict(daemons, named)
            assert [daemons.status(number)["ready"] for number in SERVERS] == [True, True, False]

        check_recovery(daemons)
