"""Draws events as a sequence diagram: one SVG file without scripts, links or fonts of its own.

Time runs downwards, with one row for each event. ElementTree writes the markup, so users' text stays text.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from textwrap import wrap
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from dida.console.puppetmaster.monitoring.timeline import CUT, HEALED, STARTED, STOPPED
from dida.console.style import columns, cut
from dida.protocols.monitor.meaning import printable
from dida.protocols.wire import monitor
from dida.protocols.wire.monitor import ACKNOWLEDGEMENT, BLOCKED, CLIENT, CRASH, NEW_VIEW, REPLY, Event

COLOURS = {
    monitor.RECORDS: "#0b62b8",
    monitor.GOSSIP: "#1a7f37",
    monitor.COMMIT: "#b35900",
    monitor.VIEWS: "#7b3fc4",
    monitor.RUNS: "#08767e",
    monitor.PINGS: "#6e7781",
}
INK, FAINT, LINE, RED, GREEN, PAPER = "#1f2328", "#6e7781", "#c8ced4", "#cf222e", "#1a7f37", "#ffffff"
ORDER = (CLIENT, "scheduler", "worker", "storage")
"""The order of the node roles in the diagram, from left to right."""

CHARACTER_WIDTH = 7.25
"""The width of one character, in pixels."""
MARGIN = 16
TIMES_WIDTH = 76
MIN_GAP = 104
"""The least distance between two lifelines."""
ROW_HEIGHT = 25
HEADER_EVERY = 60
"""The number of rows after which the names of the nodes are repeated."""
PAGE_WIDTH = 830
"""The width in pixels at which labels wrap, unless the lifelines need a wider diagram.

A diagram of a few nodes then fits on a web page without scaling.
"""
LINE_HEIGHT = 14
MIN_WRAP_CHARACTERS = 40
"""The minimum width at which a label wraps, in characters, however far to the right it starts."""
MAX_LABEL = 140
MAX_NAME = 24


def draw(
    title: str, roles: Mapping[str, str], events: Sequence[Event], left_out: int, counts: Mapping[int, int]
) -> str:
    """Return a sequence diagram of the events, as SVG text.

    `roles` maps each node's id to its role. `left_out` is the number of later events that are not drawn. `counts` maps
    each event's index to how often that event has happened.
    """
    at_nodes = [event for event in events if event.kind not in (CUT, HEALED)]
    named = dict.fromkeys(name for event in at_nodes for name in (event.sender, event.receiver) if name)
    nodes = {name: role for name, role in roles.items() if name in named}
    others = {name: "" if name != CLIENT else CLIENT for name in named if name not in roles}
    drawing = _Drawing({**nodes, **others})
    drawing.heading(printable(title), events)

    for number, event in enumerate(events):
        if number % HEADER_EVERY == 0:
            drawing.names()
        drawing.event(event, event.time - events[0].time, counts[number])
    drawing.end_lifelines()

    if not events:
        drawing.remark("No message was recorded.")
    if left_out:
        drawing.remark(f"The diagram is cut off here, after {len(events):,} events: {left_out:,} more are left out.")
        drawing.remark("Put monitor and unmonitor around the part of the script that you want to see.")
    return drawing.finish()


def _add(parent: Element, tag: str, text: str | None = None, **attributes: object) -> Element:
    element = SubElement(parent, tag, {name.replace("_", "-"): _value(each) for name, each in attributes.items()})
    element.text = text
    return element


def _value(value: object) -> str:
    return f"{value:.0f}" if isinstance(value, float) else str(value)


class _Drawing:
    """A diagram that grows downwards."""

    def __init__(self, roles: Mapping[str, str]) -> None:
        names = sorted(roles, key=lambda name: ORDER.index(roles[name]) if roles[name] in ORDER else len(ORDER))
        longest = max((columns(cut(name, MAX_NAME)) for name in names), default=0)
        self._gap = max(MIN_GAP, round(longest * CHARACTER_WIDTH) + 28)
        self._roles = roles
        self._x = {name: MARGIN + TIMES_WIDTH + self._gap // 2 + place * self._gap for place, name in enumerate(names)}
        self._y = MARGIN
        self._width: float = MARGIN + TIMES_WIDTH + len(names) * self._gap
        self._page_width = max(PAGE_WIDTH - MARGIN, self._width)
        self._alive_since: dict[str, int] = {}
        """The y coordinate at which each running node's current lifeline begins."""
        self._has_begun = False

        self._svg = Element("svg", xmlns="http://www.w3.org/2000/svg", role="img")
        self._svg.set("font-family", "ui-monospace, Menlo, Consolas, 'DejaVu Sans Mono', monospace")
        self._svg.set("font-size", "12")
        self._title = _add(self._svg, "title", "Sequence diagram")
        _add(self._svg, "rect", width="100%", height="100%", fill=PAPER)
        self._lifelines = _add(self._svg, "g", stroke=LINE, stroke_width=2)

    def heading(self, title: str, events: Sequence[Event]) -> None:
        """Draw the title, and a legend for these events."""
        if title:
            self._title.text = f"Sequence diagram of {title}"
            self._y += 14
            self._text(self._svg, MARGIN, self._y, title, fill=INK, font_weight="bold")

        self._y += 22
        x = float(MARGIN)
        topics = {event.topic for event in events}
        for topic, colour in COLOURS.items():
            if topic in topics:
                _add(self._svg, "rect", x=x, y=self._y - 10, width=11, height=11, rx=2, fill=colour)
                x = self._text(self._svg, x + 16, self._y, topic, fill=colour) + 18
        arrows = "solid: request, dashed: reply"
        if any(event.kind == BLOCKED for event in events):
            arrows += ", cross: held by a cut"
        self._text(self._svg, x, self._y, arrows, fill=FAINT)

    def names(self) -> None:
        """Draw a box with each node's name."""
        self._y += 16
        for name, x in self._x.items():
            width = self._gap - 14
            role = self._roles[name] if name != CLIENT else ""
            _add(
                self._svg,
                "rect",
                x=x - width // 2,
                y=self._y,
                width=width,
                height=36,
                rx=5,
                fill="#f3f5f7",
                stroke=LINE,
            )
            baseline = self._y + (15 if role else 22)
            _add(
                self._svg,
                "text",
                cut(name, MAX_NAME),
                x=x,
                y=baseline,
                text_anchor="middle",
                fill=INK,
                font_weight="bold",
            )
            if role:
                _add(self._svg, "text", role, x=x, y=self._y + 29, text_anchor="middle", fill=FAINT, font_size=10)
        self._y += 38
        if not self._has_begun:
            self._has_begun = True
            self._alive_since = dict.fromkeys(self._x, self._y - 2)

    def event(self, event: Event, elapsed: float, count: int) -> None:
        """Draw the next row."""
        row = _add(self._svg, "g", fill=COLOURS.get(event.topic, FAINT))
        is_between_nodes = CLIENT not in (event.sender, event.receiver)
        if event.kind == REPLY and event.text == ACKNOWLEDGEMENT and is_between_nodes:
            self._y += 9  # it needs no label
            _add(row, "title", event.text)
            self._arrow(row, event)
            return

        self._y += ROW_HEIGHT + (8 if event.kind == CRASH else 0)
        time = f"{1000 * elapsed:,.0f} ms"
        _add(row, "text", time, x=MARGIN + TIMES_WIDTH - 6, y=self._y - 2, text_anchor="end", fill=FAINT, font_size=11)
        repeats = f" ({count:,} times)" if count > 1 else ""
        if event.kind in (CUT, HEALED):
            self._band(row, event)
        elif event.receiver:
            left = min(self._x[event.sender], self._x[event.receiver])
            self._label(row, left + 10, self._y - 6, event.text, repeats)
            self._arrow(row, event)
        else:
            self._mark(row, event, repeats)

    def _arrow(self, row: Element, event: Event) -> None:
        start, end, y = self._x[event.sender], self._x[event.receiver], self._y
        if start == end:
            start += 40
        gap = 30 if event.kind == BLOCKED else 8
        base = end + (gap if end < start else -gap)
        line = _add(row, "line", x1=start, y1=y, x2=base, y2=y, stroke=row.get("fill"), stroke_width="1.3")
        if event.kind == REPLY:
            line.set("stroke-dasharray", "4 3")
        if event.kind == BLOCKED:
            _add(row, "path", d=f"M{base - 4} {y - 4}l8 8m0 -8l-8 8", stroke=RED, stroke_width=2)
        else:
            _add(row, "path", d=f"M{end} {y}L{base} {y - 4}V{y + 4}z")

    def _band(self, row: Element, event: Event) -> None:
        """Draw a change of the network across all lifelines."""
        colour, left = RED if event.kind == CUT else GREEN, MARGIN + TIMES_WIDTH
        _add(row, "rect", x=left, y=self._y - 16, width="100%", height=20, fill=colour, fill_opacity="0.12")
        self._text(row, left + 8, self._y - 2, f"{event.sender} {event.text}", fill=colour, font_weight="bold")

    def _mark(self, row: Element, event: Event, repeats: str) -> None:
        """Draw something that has happened at one node."""
        name, x, y = event.sender, self._x[event.sender], self._y - 5
        if event.kind == CRASH:
            _add(row, "path", d=f"M{x - 8} {y - 8}l16 16m0 -16l-16 16", stroke=RED, stroke_width=4)
            self._label(row, x + 16, y + 4, f"{name} {event.text}", fill=RED, font_weight="bold")
        elif event.kind == NEW_VIEW:
            _add(row, "path", d=f"M{x} {y - 8}l8 8l-8 8l-8 -8z")
            self._label(row, x + 14, y + 4, f"{name} enters {event.text}", font_weight="bold")
        else:
            _add(row, "circle", cx=x, cy=y, r=3)
            self._label(row, x + 10, y + 4, event.text, repeats, font_style="italic")

        if event.kind in (CRASH, STOPPED):
            self._end_lifeline(name, y)
        elif event.kind == STARTED:
            self._alive_since.setdefault(name, y)

    def _label(self, row: Element, x: float, y: int, text: str, repeats: str = "", **style: object) -> None:
        """Draw a text on an opaque background, which hides the lifelines behind it.

        A long text is wrapped, which makes the row higher, and gets a tooltip.
        """
        room = max(MIN_WRAP_CHARACTERS, int((self._page_width - x) / CHARACTER_WIDTH))
        lines = wrap(cut(text, MAX_LABEL) + repeats, room, break_on_hyphens=False) or [""]
        for number, line in enumerate(lines):
            baseline = y + number * LINE_HEIGHT
            width = columns(line) * CHARACTER_WIDTH + 4
            _add(row, "rect", x=x - 2, y=baseline - 11, width=width, height=LINE_HEIGHT, fill=PAPER)
            self._text(row, x, baseline, line, **style)
        self._y += (len(lines) - 1) * LINE_HEIGHT
        if lines != [text]:
            _add(row, "title", text)

    def _text(self, parent: Element, x: float, y: int, text: str, **style: object) -> float:
        """Draw a text, and return the x coordinate of its right edge."""
        _add(parent, "text", text, x=x, y=y, **style)
        right = x + columns(text) * CHARACTER_WIDTH
        self._width = max(self._width, right)
        return right

    def _end_lifeline(self, name: str, y: int) -> None:
        if name in self._alive_since:
            _add(self._lifelines, "line", x1=self._x[name], y1=self._alive_since.pop(name), x2=self._x[name], y2=y)

    def end_lifelines(self) -> None:
        """End the lifelines of the nodes that are still running."""
        self._y += 16
        for name in self._x:
            self._end_lifeline(name, self._y)

    def remark(self, text: str) -> None:
        """Write a line below the diagram."""
        self._y += 20
        self._text(self._svg, MARGIN, self._y, text, fill=INK)

    def finish(self) -> str:
        """Return the file's text."""
        width, height = round(self._width) + MARGIN, self._y + MARGIN
        self._svg.attrib.update(width=str(width), height=str(height), viewBox=f"0 0 {width} {height}")
        indent(self._svg, "")
        return tostring(self._svg, encoding="unicode") + "\n"
