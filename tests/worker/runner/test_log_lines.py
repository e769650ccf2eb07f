"""How output is cut into lines, also while a progress bar redraws one."""

from types import SimpleNamespace

import pytest
from tqdm import tqdm

from dida.worker.runner import log_lines
from dida.worker.runner.log_lines import MAX_LINE, LineCutter


class Output:
    def __init__(self):
        self.now = 1000.0
        self.lines = []
        self.cutter = LineCutter(lambda level, text: self.lines.append(text))

    def write(self, *pieces, after=0.0, level="stderr"):
        for piece in pieces:
            self.now += after
            self.cutter.write(piece if isinstance(piece, bytes) else piece.encode(), level)


@pytest.fixture
def output(monkeypatch):
    made = Output()
    monkeypatch.setattr(log_lines, "monotonic", lambda: made.now)
    return made


@pytest.mark.parametrize("form", ["\r{}", "{}\r", "\r{}\r   \r"])
def test_a_bar_shows_its_latest_state_every_few_seconds(output, form):
    for number in range(20):
        output.write(form.format(number), after=1)
        assert number < 4 or number - 4 < int(output.lines[-1]) <= number
    output.write("\n")
    assert output.lines[-1] == "19"
    assert len(output.lines) <= 10


def test_a_bar_of_a_day_takes_few_lines_even_between_other_lines(output):
    for number in range(8640):
        output.write(f"\r{number:80}", after=10)
        output.write("other\n", level="stdout")
    assert output.lines.count("other") == 8640
    assert 20 < len(output.lines) - 8640 < 150


def test_a_quick_bar_is_not_wrapped_and_ends_on_its_last_state(output):
    output.write(*(f"\r{number:80}" for number in range(1000)))
    output.cutter.end()
    assert output.lines == [f"{999:80}"]


@pytest.mark.parametrize("line", ["a\rb", "a\r", "", "x\r" * 3000])
def test_whole_lines_stay_as_they_are(output, line):
    output.write(line + "\n", line, "\n", after=60)
    assert "".join(output.lines) == line * 2


def test_an_unfinished_line_without_a_carriage_return_waits(output):
    output.write(*"...", after=60)
    assert output.lines == []


def test_no_character_is_split(output):
    output.write("\ra", "\rb█".encode()[:-1], "█".encode()[-1:], "\n", after=60)
    assert (output.lines[0], output.lines[-1]) == ("b", "b█")

    output.lines.clear()
    text = "█" * MAX_LINE
    output.write(*(text.encode()[start : start + 1000] for start in range(0, 3 * MAX_LINE, 1000)), "\n", text + "\n")
    assert "".join(output.lines) == text * 2
    assert max(len(line.encode()) for line in output.lines) <= MAX_LINE


@pytest.mark.parametrize("has_outer_bar", [False, True])
def test_a_bar_below_another_one_does_not_flood_the_log(output, has_outer_bar):
    """tqdm moves down to it with line breaks and back up, also if the other bar is another task's."""
    for number in range(100):
        output.write(*["\router"] * has_outer_bar, "\n\n", f"\r{number}", "\x1b[A\x1b[A", after=0.02)
    output.write("\r", "text", "\n", "\n")
    assert output.lines[-2:] == ["text", ""]
    assert len(output.lines) < 10
    assert "\x1b" not in "".join(output.lines)


@pytest.mark.parametrize("size", [100, MAX_LINE - 12, MAX_LINE, 3 * MAX_LINE - 12])
def test_a_printed_text_with_carriage_returns_is_kept(output, size):
    pieces = ["received", " ", ("record\r" * size)[:size], " ", "from", " ", "the lab"]
    output.write(*pieces, "\n")
    assert "".join(output.lines) == "".join(pieces)


@pytest.mark.parametrize("bars", [1, 2, 3, 8])
def test_real_stacked_bars_take_few_lines(output, bars):
    file = SimpleNamespace(write=lambda text: output.write(text, after=0.002), flush=lambda: None)
    tqdm.monitor_interval = 0  # it would start a thread
    stack = [tqdm(total=300, position=row, file=file, mininterval=0, miniters=1) for row in range(bars)]
    for _ in range(300):
        for bar in stack:
            bar.update()
    for bar in stack:
        bar.close()
    assert len(output.lines) < 15 + bars


@pytest.mark.parametrize("before", [[], ["\r1%", "\r2%"]])
@pytest.mark.parametrize("after", ["\n", "\r3%"])
def test_a_write_with_text_around_a_carriage_return_is_no_redraw(output, before, after):
    messages = ["".join(f"OBX|{message}|{number}|{'x' * 80}\r" for number in range(25)) for message in range(3)]
    output.write(*before, messages[0], " ", messages[1], " ", messages[2], after, after=3)
    output.write(*["\r4%"] * 3, after=3)
    output.cutter.end()
    assert "".join(output.lines).count("OBX") == 75


@pytest.mark.parametrize(("merges_writes", "piece"), [(True, "{0}%\r{0}.5%\r"), (False, "\x1b[2K\r{0}%")])
def test_merged_redraws_and_escape_sequences_are_no_text(output, merges_writes, piece):
    output.cutter = LineCutter(lambda level, text: output.lines.append(text), merges_writes)
    output.write(*map(piece.format, range(2000)), "\n", after=0.001)
    assert len("".join(output.lines)) < 100
