"""The gateway in front of a real system: idempotent starts, preconditions, and any request whatsoever."""

from __future__ import annotations

import http.client
import json
import os
import socket
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dida.http.openapi import document
from tests.support.examples import examples
from tests.support.whole import Whole

pytestmark = [pytest.mark.system, pytest.mark.essential]
JSON = {"Content-Type": "application/json"}

GATED = """
import os

class Gated(Fails):
    def process_record(self, meta, input, previous_output):
        while not os.path.exists(input):
            time.sleep(0.01)
        return input
"""


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Whole]:
    made = Whole(tmp_path_factory.mktemp("whole"), code=GATED)
    yield made
    made.end()


@pytest.fixture(scope="module")
def port(whole: Whole) -> Iterator[int]:
    gateway, port = whole.start_gateway()
    yield port
    gateway.end()
    assert "Traceback" not in gateway.output


def ask(
    port: int, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
) -> tuple[int, dict[str, Any], Mapping[str, str]]:
    """Return status, fields and headers of the response to a request."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        connection.request(method, path, data, {**(JSON if body is not None else {}), **(headers or {})})
        response = connection.getresponse()
        return response.status, json.loads(response.read() or b"null"), dict(response.getheaders())
    finally:
        connection.close()


def test_one_key_is_one_run_whoever_dies(whole: Whole) -> None:
    """100 equal requests at two gateways, of which one is killed, as is the scheduler: one run, one outcome for all."""
    gateways = [whole.start_gateway() for _ in range(2)]
    ask(gateways[0][1], "PUT", "/v1/records/once", {"value": ""})
    body = {"input": "once", "operators": ["Writes"]}

    def start(number: int) -> tuple[str, str]:
        while True:
            port = gateways[number % 2][1]
            try:
                status, fields, _ = ask(
                    port, "POST", "/v1/runs", body, {"Idempotency-Key": "order-7", "Prefer": "wait=20"}
                )
            except (OSError, http.client.HTTPException):
                number += 1  # that gateway is dead: ask the other one
                continue
            if status == 200:
                return fields["run"], fields["output"]
            assert status in (202, 409, 503), fields

    with ThreadPoolExecutor(100) as threads:
        answers = [threads.submit(start, number) for number in range(100)]
        gateways[0][0].kill()
        whole.scheduler.kill()
        whole.start_scheduler()
        found = {answer.result(timeout=50) for answer in answers}
    assert len(found) == 1
    assert {output for _, output in found} == {"once"}
    assert ask(gateways[1][1], "GET", "/v1/records/once")[1]["value"] == "!"
    _, fields, headers = ask(gateways[1][1], "POST", "/v1/runs", body, {"Idempotency-Key": "order-7"})
    assert {fields["run"]} == {run for run, _ in found}
    assert headers["Idempotent-Replayed"] == "true"
    other = {"input": "other", "operators": ["Writes"]}
    assert ask(gateways[1][1], "POST", "/v1/runs", other, {"Idempotency-Key": "order-7"})[0] == 422
    gateways[1][0].end()


def test_records_with_preconditions(port: int) -> None:
    """An ETag is a version; what was to be replaced is as it was, or the response says what is there."""
    path = "/v1/records/a%2Fb%20%C3%A9"
    assert ask(port, "GET", path)[0] == 404
    assert ask(port, "DELETE", path)[0] == 404
    status, _, headers = ask(port, "PUT", path, {"value": "1"}, {"If-None-Match": "*"})
    assert status == 200
    first = headers["ETag"]
    assert ask(port, "PUT", path, {"value": "2"}, {"If-None-Match": "*"})[0] == 409
    status, _, headers = ask(port, "PUT", path, {"value": "2"}, {"If-Match": first})
    assert status == 200
    status, fields, _ = ask(port, "PUT", path, {"value": "3"}, {"If-Match": first})
    assert (status, fields["value"], f'"{fields["version"]}"') == (412, "2", headers["ETag"])
    assert ask(port, "GET", path)[1] == {"key": "a/b é", "value": "2", "version": headers["ETag"].strip('"')}
    assert [each["value"] for each in ask(port, "GET", f"{path}/versions")[1]["versions"]] == ["2", "1"]
    assert ask(port, "GET", "/v1/records?prefix=a/b")[1]["records"][0]["key"] == "a/b é"
    assert ask(port, "DELETE", path, None, {"If-Match": first})[0] == 412
    assert ask(port, "DELETE", path)[0] == 200
    assert ask(port, "GET", path)[0] == 404


def test_runs(port: int) -> None:
    """A run is there at once, and never lost; its failure is an outcome, not an error."""
    status, fields, headers = ask(port, "POST", "/v1/runs", {"input": "1", "operators": ["Sleeps"]})
    assert (status, headers["Location"]) == (201, f"/v1/runs/{fields['run']}")
    assert ask(port, "GET", headers["Location"])[1]["state"] == "going on"
    assert ask(port, "GET", f"{headers['Location']}?wait=20")[1]["output"] == "1"
    failed = {"input": "x", "operators": ["Fails"]}
    status, fields, _ = ask(port, "POST", "/v1/runs", failed, {"Prefer": "wait=20"})
    assert (status, fields.get("state"), fields.get("operator")) == (200, "failed", "Fails"), fields
    status, fields, headers = ask(
        port, "POST", "/v1/runs", {"input": "20", "operators": ["Sleeps"]}, {"Prefer": "wait=0.1"}
    )
    assert status == 202
    assert ask(port, "POST", f"{headers['Location']}/cancel")[1]["cancelled"]
    assert ask(port, "GET", "/v1/runs?state=failed&limit=1")[1]["runs"][0]["run"] == fields["run"]
    assert ask(port, "GET", "/v1/runs/r1-nobody")[0] == 404


def test_honest_requests_among_thousands_of_others(port: int) -> None:
    """Idle and half-sent connections, 900 at a time, keep nobody out."""
    for round_number in range(3):
        others = []
        for number in range(900):
            other = socket.create_connection(("127.0.0.1", port), 10)
            if number % 2:
                other.sendall(b"POST /v1/runs HTTP/1.1\r\nContent-Le")
            others.append(other)
        assert ask(port, "PUT", "/v1/records/honest", {"value": str(round_number)})[0] == 200
        assert ask(port, "GET", "/v1/records/honest")[1]["value"] == str(round_number)
        for other in others:
            other.close()


def test_a_run_is_followed_as_it_goes_on(port: int, tmp_path: Path) -> None:
    """Its steps come when they end, then the outcome; whoever comes again gets the rest."""
    operators, gate = ["Traced", "Gated", "Fails"], tmp_path / "gate"
    _, started, _ = ask(port, "POST", "/v1/runs", {"input": str(gate), "operators": operators})
    path = f"/v1/runs/{started['run']}/events"

    def follow(last: str = "") -> list[tuple[str, str, dict[str, Any]]]:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        connection.request("GET", path, headers={"Last-Event-ID": last} if last else {})
        response = connection.getresponse()
        assert response.status == (204 if last == "end" else 200)
        events = []
        while kind := response.readline():
            id, data, _ = (response.readline() for _ in range(3))
            event = json.loads(data.removeprefix(b"data: "))
            events.append((kind.decode()[7:-1], id.decode()[4:-1], event))
            gate.touch()  # the second step ends only after the first event has arrived
        connection.close()
        return events

    events = follow()
    assert [(kind, id) for kind, id, _ in events] == [("step", "1"), ("step", "2"), ("end", "end")]
    assert events[0][2]["operator"] == "Traced"
    assert (events[2][2]["state"], events[2][2]["operator"]) == ("failed", "Fails")
    assert [event[:2] for event in follow("1")] == [("step", "2"), ("end", "end")]
    assert follow("end") == []
    assert ask(port, "GET", "/v1/runs/r1-nobody/events")[0] == 404


def test_a_follower_may_leave_early(port: int) -> None:
    """The run goes on, and the log has no traceback."""
    run = ask(port, "POST", "/v1/runs", {"input": "0.3", "operators": ["Sleeps", "Sleeps"]})[1]["run"]
    with socket.create_connection(("127.0.0.1", port), 10) as follower:
        follower.sendall(f"GET /v1/runs/{run}/events HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert follower.recv(100).startswith(b"HTTP/1.1 200")
    assert ask(port, "GET", f"/v1/runs/{run}?wait=20")[1]["state"] == "done"


@pytest.mark.parametrize(("name", "status"), [("add_update_add", 201), ("*", 400), ("a**b", 400), ("a/", 400)])
def test_an_application_is_a_name_not_a_pattern(port: int, name: str, status: int) -> None:
    assert ask(port, "POST", "/v1/runs", {"input": "", "application": name})[0] == status


def test_a_trace_reaches_operators(port: int) -> None:
    """The client's, on all steps; a wrong `traceparent` is ignored."""
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    body = {"input": "", "operators": ["Traced", "Traced"]}
    for sent, got in ((trace, trace), ("nonsense", "")):
        _, outcome, _ = ask(port, "POST", "/v1/runs", body, {"Prefer": "wait=20", "traceparent": sent})
        assert outcome["output"] == got
        assert outcome.get("traceparent", "") == got


DOCUMENT = document()
TEXT = st.text(alphabet=st.characters(codec="utf-8", exclude_characters="\r\n\0"), max_size=20)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=5,
)
BODIES = st.fixed_dictionaries(
    {},
    optional={
        "input": TEXT | VALUES,
        "operators": st.lists(st.sampled_from(["Writes", "Fails", "Nobody", ""]), max_size=2) | VALUES,
        "application": TEXT | VALUES,
        "deadline": st.floats(0.001, 0.2) | VALUES,
        "value": TEXT | VALUES,
    },
)


@settings(max_examples=5000 if os.environ.get("DIDA_LONG") else examples(300))
@given(
    path=st.sampled_from(sorted(DOCUMENT["paths"].keys() - {"/v1/events"})),  # that response never ends
    method=st.sampled_from(["GET", "POST", "PUT", "DELETE", "PATCH", "HEAD"]),
    part=TEXT,
    query=st.dictionaries(
        st.sampled_from(["wait", "limit", "state", "cursor", "version", "since", "x"]), TEXT, max_size=2
    ),
    body=st.none() | BODIES | VALUES,
    header=st.sampled_from([{}, {"If-Match": '"1.1"'}, {"If-Match": "x"}, {"Prefer": "wait=x"}, {"Dida-After": "x"}]),
)
def test_any_request(
    port: int, path: str, method: str, part: str, query: dict[str, str], body: Any, header: dict[str, str]
) -> None:
    """Each has a response that the description names, and none is a bug of the gateway."""
    from urllib.parse import quote, urlencode

    where = path.replace("{run}", quote(part, safe="")).replace("{key}", quote(part, safe=""))
    status, _, headers = ask(port, method, f"{where}?{urlencode(query)}" if query else where, body, header)
    assert status < 500 or (status == 503 and "Retry-After" in headers), status
    operation = DOCUMENT["paths"][path].get("get" if method == "HEAD" else method.lower())
    assert str(status) in operation["responses"] if operation is not None else status in (200, 400, 404, 405, 503)


def test_delete_honours_if_none_match(port):
    path = "/v1/records/guarded"
    assert ask(port, "DELETE", path, None, {"If-None-Match": "*"})[0] == 404
    etag = ask(port, "PUT", path, {"value": "1"})[2]["ETag"]
    assert ask(port, "DELETE", path, None, {"If-None-Match": "*"})[0] == 412
    assert ask(port, "DELETE", path, None, {"If-None-Match": etag})[0] == 412
    assert ask(port, "GET", path)[0] == 200


@pytest.mark.parametrize(
    ("match", "none_match", "present", "absent"),
    [
        ("*", None, (200, 200, 200), (404, 412, 412)),
        ('"9.9", "a,b",TAG', None, (200, 200, 200), (404, 412, 412)),
        ('"9.9", "other"', None, (412, 412, 412), (404, 412, 412)),
        ("W/TAG", None, (412, 412, 412), (404, 412, 412)),
        (None, "*", (304, 409, 412), (404, 200, 404)),
        (None, '"9.9", W/TAG', (304, 412, 412), (404, 200, 404)),
        (None, '"9.9"', (200, 200, 200), (404, 200, 404)),
        ("TAG", "TAG", (304, 412, 412), (404, 412, 412)),
        ("*", '"9.9"', (200, 200, 200), (404, 412, 412)),
        ('"9.9"', "TAG", (412, 412, 412), (404, 412, 412)),
        ("*, TAG", None, (400, 400, 400), (404, 400, 400)),
    ],
)
def test_conditions_of_get_put_and_delete(port, match, none_match, present, absent):
    for method, *expected in zip(("GET", "PUT", "DELETE"), present, absent, strict=True):
        path = f"/v1/records/{os.urandom(8).hex()}"
        etag = ask(port, "PUT", path, {"value": "1"})[2]["ETag"]
        given = {"If-Match": match, "If-None-Match": none_match}
        headers = {name: text.replace("TAG", etag) for name, text in given.items() if text}
        body = {"value": "2"} if method == "PUT" else None
        assert [ask(port, method, each, body, headers)[0] for each in (path, path + "-absent")] == expected, method
        assert (ask(port, "GET", path)[2].get("ETag") == etag) == (method == "GET" or expected[0] != 200)


def test_if_match_any_succeeds_under_contention(port):
    put = ("PUT", "/v1/records/contended", {"value": "1"})
    ask(port, *put)
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: ask(port, *put, {"If-Match": "*"})[0], range(40))) == {200}


def test_a_body_with_a_byte_order_mark(port):
    assert ask(port, "PUT", "/v1/records/bom", b'\xef\xbb\xbf{"value": "3"}\r\n')[0] == 200
    assert ask(port, "GET", "/v1/records/bom")[1]["value"] == "3"


def test_run_deadline(port):
    body = {"input": "5", "operators": ["Sleeps"], "run_deadline": 0.2}
    assert "0.2 s" in ask(port, "POST", "/v1/runs", body, {"Prefer": "wait=25"})[1]["reason"]
    assert ask(port, "POST", "/v1/runs", {**body, "run_deadline": 0})[0] == 400


def test_transactions(whole, port):
    """A conflict names the stale keys. A retry with the same key gets the first reply, at any gateway."""
    path, key = "/v1/transactions", {"Idempotency-Key": "transfer:1"}
    body = {"checks": {"tx1": None}, "writes": {"tx1": "1", "tx2": "2"}}
    status, first, headers = ask(port, "POST", path, body, key)
    assert (status, list(first["versions"]), "Idempotent-Replayed" in headers) == (200, ["tx1", "tx2"], False)
    second, second_port = whole.start_gateway()
    try:
        status, again, headers = ask(second_port, "POST", path, body, key)
    finally:
        second.end()
    assert (status, again, headers["Idempotent-Replayed"]) == (200, first, "true")
    assert ask(port, "POST", path, {"writes": {"tx1": "3", "tx2": "2"}}, key)[0] == 422
    for bad in ({"check": {}}, {"checks": {"a": "x"}}, {"writes": {"a": 1}}, {"writes": dict.fromkeys(range(101))}):
        assert ask(port, "POST", path, bad)[0] == 400
    status, refused, _ = ask(port, "POST", path, body)
    assert (status, refused["code"], refused["stale"]) == (409, "no", {"tx1": first["versions"]["tx1"]})


@pytest.mark.parametrize(("given", "text"), [({"a": 1}, '{"a":1}'), ([1, "b"], '[1,"b"]')])
def test_an_input_may_be_an_object_or_an_array(port, given, text):
    status, _, headers = ask(port, "POST", "/v1/runs", {"input": given, "operators": ["Fails"]})
    assert status == 201
    assert ask(port, "GET", headers["Location"] + "?wait=10")[1]["input"] == text
    assert ask(port, "PUT", "/v1/schedules/json", {"input": given, "operators": ["Fails"], "every": "1d"})[0] == 200
    assert ask(port, "GET", "/v1/schedules")[1]["schedules"][0]["input"] == text
    ask(port, "DELETE", "/v1/schedules/json")


@pytest.mark.parametrize(
    ("prefer", "status"),
    [
        ('wait="20"', 200),
        ("respond-async, WAIT = 20; unit=s", 200),
        ('note="a, wait=x", wait=20, wait=0', 200),
        ("other; wait=20", 201),
        ("wait=soon", 400),
    ],
)
def test_prefer_follows_its_rfc(port, prefer, status):
    assert ask(port, "POST", "/v1/runs", {"input": "0", "operators": ["Sleeps"]}, {"Prefer": prefer})[0] == status


SETTINGS = pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("queues", lambda number: {"concurrency": number}),
        ("schedules", lambda number: {"operators": ["Sleeps"], "every": "1d", "input": "x" * 300, "priority": number}),
    ],
    ids=["queues", "schedules"],
)


@SETTINGS
def test_conditions_on_queues_and_schedules(port, kind, settings):
    path = f"/v1/{kind}/guarded"
    assert ask(port, "PUT", path, settings(1), {"If-Match": "*"})[0] == 412
    assert ask(port, "GET", path)[0] == 404
    status, _, headers = ask(port, "PUT", path, settings(1), {"If-None-Match": "*"})
    first = headers["ETag"]
    assert (status, ask(port, "PUT", path, settings(2), {"If-None-Match": "*"})[0]) == (200, 412)
    assert ask(port, "GET", path, None, {"If-None-Match": first})[0] == 304
    assert ask(port, "PUT", path, ask(port, "GET", path)[1], {"If-Match": first})[2]["ETag"] == first
    second = ask(port, "PUT", path, settings(2), {"If-Match": f'"other", {first}'})[2]["ETag"]
    for method, end, body in (("PUT", "", settings(3)), ("POST", "/pause", None), ("DELETE", "", None)):
        for condition in ({"If-Match": first}, {"If-Match": f"W/{second}"}, {"If-None-Match": f"W/{second}"}):
            status, _, headers = ask(port, method, path + end, body, condition)
            assert (status, headers["ETag"]) == (412, second)
    assert {it["name"]: it["etag"] for it in ask(port, "GET", f"/v1/{kind}")[1][kind]}["guarded"] == second
    paused = ask(port, "POST", f"{path}/pause", None, {"If-Match": second})[2]["ETag"]
    assert [ask(port, "DELETE", path, None, {"If-Match": tag})[0] for tag in (second, paused)] == [412, 200]


@SETTINGS
def test_one_of_many_conditional_changes_wins_and_may_be_repeated(port, kind, settings):
    path = f"/v1/{kind}/contended"
    etag = ask(port, "PUT", path, settings(99))[2]["ETag"]

    def change(number):
        return ask(port, "PUT", path, settings(number), {"If-Match": etag, "Idempotency-Key": f"k{number}"})[0]

    with ThreadPoolExecutor(10) as threads:
        statuses = list(threads.map(change, range(10)))
    assert sorted(statuses) == [200] + [412] * 9
    assert list(map(change, range(10))) == statuses


def test_if_match_fails_where_there_is_no_etag(port):
    body = {"input": "0", "operators": ["Sleeps"]}
    assert [ask(port, "POST", "/v1/runs", body, {"If-Match": tag})[0] for tag in ('"4.1"', "*")] == [412, 201]


def test_a_sixth_cron_field_gets_a_warning(port):
    fields = ask(port, "PUT", "/v1/schedules/six", {"operators": ["Sleeps"], "cron": "0 3 * * * *"})[1]
    assert "runs hourly" in fields["warning"]


def test_numbers_in_an_input_keep_their_digits(port):
    """The key of a run whose numbers were rounded, as by release 0.2, still finds it."""
    body = b'{"input": {"amount": 1.000000000000000001, "fee": 2.10}, "operators": ["Fails"], "deadline": 9.5}'
    _, outcome, _ = ask(port, "POST", "/v1/runs", body, {"Prefer": "wait=10"})
    assert outcome["input"] == '{"amount":1.000000000000000001,"fee":2.10}'
    key = {"Idempotency-Key": "rounded"}
    _, first, _ = ask(port, "POST", "/v1/runs", {"input": '{"amount":1.0,"fee":2.1}', "operators": ["Fails"]}, key)
    assert ask(port, "POST", "/v1/runs", body, key)[1] == first
    assert [each["run"] for each in ask(port, "GET", "/v1/runs?key=rounded")[1]["runs"]] == [first["run"]]
    assert ask(port, "POST", "/v1/runs", body.replace(b"2.10", b"3.10"), key)[0] == 422


@pytest.mark.parametrize("tag", ["customer", "customer:7", "=7", ""])
def test_a_malformed_tag_filter_says_how_to_write_it(port, tag):
    for method in ("GET", "DELETE"):
        status, problem, _ = ask(port, method, f"/v1/runs?tag={tag}")
        assert (status, "write tag=KEY=VALUE" in problem["detail"]) == (400, True), problem
