"""The file that `--diagram` writes."""

from xml.etree import ElementTree

import pytest

from dida.console.puppetmaster.monitoring.diagram import MAX_EVENTS, Diagram, check_path
from dida.errors import UserError
from dida.protocols.wire.monitor import Event


def written(tmp_path, events, title=""):
    diagram = Diagram(str(tmp_path / "out.svg"))
    diagram.title = title
    diagram.roles = {"s1": "storage"}
    for event in events:
        diagram.add(event)
    diagram.write()
    return ElementTree.parse(diagram.path).getroot()


def test_users_text_stays_text(tmp_path):
    markup = '</text><script a="b">&'
    svg = written(tmp_path, [Event(1.0, "records", "request", markup, "s1", markup)], markup + "\x00")
    assert not [element for element in svg.iter() if element.tag.endswith("script")]
    assert markup in [element.text for element in svg.iter()]


def test_a_long_diagram_says_where_it_is_cut_off(tmp_path):
    events = [Event(n, "records", "request", "client", "s1", f"read {n}.") for n in range(MAX_EVENTS + 7)]
    text = "".join(written(tmp_path, events).itertext())
    assert f"read {MAX_EVENTS - 1}." in text
    assert f"read {MAX_EVENTS}." not in text
    assert "cut off here, after 1,000 events: 7 more are left out" in text


@pytest.mark.parametrize(
    ("name", "problem"), [("script", "end its name with .svg"), ("no/a.svg", "there is no folder")]
)
def test_a_path_that_would_fail_or_overwrite_a_script_is_refused(tmp_path, name, problem):
    with pytest.raises(UserError, match=problem):
        check_path(str(tmp_path / name))


def texts(svg):
    return [element.text for element in svg.iter() if element.tag.endswith("text")]


def test_repeats_are_folded_until_the_situation_changes(tmp_path):
    joins = [Event(1.0, "views", "request", "s3", id, "join") for id in ("s1", "s2")]
    heal = Event(2.0, "views", "healed", "the network", "", "is healed")
    shown = texts(written(tmp_path, [*joins * 1500, heal, *joins]))
    rows = [text for text in shown if "join" in text or "network" in text]
    assert rows == ["join (1,500 times)"] * 2 + ["the network is healed", "join", "join"]


def test_a_read_is_not_folded_across_a_write(tmp_path):
    read, write = (Event(1.0, "records", "request", "client", "s1", text) for text in ("read a", "write a 1"))
    reply = Event(1.0, "records", "reply", "s1", "client", "ok 0 1.1")
    shown = texts(written(tmp_path, [read, reply, read, reply, write, read]))
    assert [text for text in shown if " a" in text] == ["read a (2 times)", "write a 1", "read a"]


def test_a_held_message_has_no_arrowhead_and_an_idle_node_no_lifeline(tmp_path):
    svg = written(tmp_path, [Event(1.0, "gossip", "blocked", "s2", "s3", "gossip " * 30)])
    assert not [element for element in svg.iter() if element.get("d", "").endswith("z")]
    assert "s1" not in texts(svg)
    assert int(svg.get("width")) <= 830
