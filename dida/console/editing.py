"""The line editor: text, cursor, history, search. `dida.console.terminal` binds the keys and draws the line.

readline and prompt_toolkit are not used, since they read the terminal themselves and block. Here the line is a value,
and the reactor runs between two keys. The commands have readline's names. Lines of the history may be edited before
they are entered, which does not change the history itself.
"""

from __future__ import annotations

from attrs import define, field

from dida.console.style import columns, graphemes

MAX_TYPED_CHARACTERS = 10_000
"""The maximum length of a typed line, in characters."""
MAX_HISTORY = 1000
"""The maximum number of lines in the history."""


@define
class EditedLine:
    """The line being typed."""

    history: list[str] = field(factory=list)
    """The lines that were entered earlier, oldest first."""
    text: str = ""
    cursor: int = 0
    """The index in `text` of the character after the cursor."""
    overlong: bool = False
    """True if more than MAX_TYPED_CHARACTERS characters were typed, so that some were dropped."""
    sought: str | None = None
    """The text being searched for in the history, or None outside a search."""
    _killed: str = ""
    _place: int = 0
    """The index of the history line being shown, or `len(history)` for the new line."""
    _drafts: dict[int, str] = field(factory=dict)
    """The text of each line that the user has moved away from, with any edits. The keys are values of `_place`."""

    def __attrs_post_init__(self) -> None:
        self._place = len(self.history)

    # --- text -----------------------------------------------------------------------------------

    def put(self, text: str) -> None:
        """Insert the printable characters of a text at the cursor, or during a search add them to the search text."""
        text = "".join(char for char in text if char.isprintable())
        if self.sought is not None:
            self.sought += text
            self._find(self._place)
            return
        room = MAX_TYPED_CHARACTERS - len(self.text)
        self.overlong |= len(text) > room
        text = text[: max(0, room)]
        self.text = self.text[: self.cursor] + text + self.text[self.cursor :]
        self.cursor += len(text)

    def replace(self, start: int, text: str) -> None:
        """Replace the characters between the index `start` and the cursor with `text`."""
        self._cut(start, self.cursor)
        self.put(text)

    def backspace(self) -> None:
        if self.sought is not None:
            self.sought = self.sought[:-1]
            self._find(len(self.history) - 1)
            return
        self._cut(max(0, self.cursor - 1), self.cursor)

    def delete(self) -> None:
        self._cut(self.cursor, self.cursor + 1)

    def kill_to_end(self) -> None:
        self._kill(self.cursor, len(self.text))

    def kill_to_start(self) -> None:
        self._kill(0, self.cursor)

    def kill_word_left(self) -> None:
        self._kill(self._word_left(), self.cursor)

    def kill_word_right(self) -> None:
        self._kill(self.cursor, self._word_right())

    def yank(self) -> None:
        """Insert the most recently killed (cut) text at the cursor."""
        self.put(self._killed)

    def transpose(self) -> None:
        """Swap the two characters before the cursor, or around it."""
        at = min(self.cursor, len(self.text) - 1)
        if at > 0:
            self.text = self.text[: at - 1] + self.text[at] + self.text[at - 1] + self.text[at + 1 :]
            self.cursor = at + 1

    def _cut(self, start: int, end: int) -> str:
        gone = self.text[start:end]
        self.text = self.text[:start] + self.text[end:]
        self.cursor = start
        return gone

    def _kill(self, start: int, end: int) -> None:
        self._killed = self._cut(start, end) or self._killed

    # --- the cursor -----------------------------------------------------------------------------

    def left(self) -> None:
        self.cursor = max(0, self.cursor - 1)

    def right(self) -> None:
        self.cursor = min(len(self.text), self.cursor + 1)

    def home(self) -> None:
        self.cursor = 0

    def end(self) -> None:
        self.cursor = len(self.text)

    def word_left(self) -> None:
        self.cursor = self._word_left()

    def word_right(self) -> None:
        self.cursor = self._word_right()

    def _word_left(self) -> int:
        before = self.text[: self.cursor].rstrip(" ")
        return before.rfind(" ") + 1

    def _word_right(self) -> int:
        after = self.text[self.cursor :]
        start = self.cursor + len(after) - len(after.lstrip(" "))
        end = self.text.find(" ", start)
        return len(self.text) if end < 0 else end

    # --- history --------------------------------------------------------------------------------

    def older(self) -> None:
        """Show the previous line of the history."""
        if self._place > 0:
            self._go(self._place - 1)

    def newer(self) -> None:
        """Show the next line of the history. After the last one, return to the line that was being typed."""
        if self._place < len(self.history):
            self._go(self._place + 1)

    def _go(self, place: int) -> None:
        self._drafts[self._place] = self.text
        self._place = place
        self._show(self._drafts.get(place, self.history[place] if place < len(self.history) else ""))

    def _show(self, text: str) -> None:
        self.text = text
        self.cursor = len(text)

    def search(self) -> None:
        """Start a backward search of the history, or move to the next older match."""
        if self.sought is None:
            self.sought = ""
        elif self.sought:
            self._find(self._place - 1)

    def _find(self, newest: int) -> None:
        assert self.sought is not None
        for place in range(min(newest, len(self.history) - 1), -1, -1):
            if self.sought in self.history[place]:
                self._place = place
                self._show(self.history[place])
                return

    def found(self) -> None:
        """Leave search mode, and keep the matched line for editing."""
        self.sought = None

    def take(self) -> str:
        """Return the finished line, and start a new one.

        It is added to the history unless it is blank, too long, or the same as the last entry.
        """
        text = self.text
        if text.strip() and not self.overlong and self.history[-1:] != [text.strip()]:
            self.history.append(text.strip())
            del self.history[:-MAX_HISTORY]
        self.drop()
        return text

    def drop(self) -> None:
        """Discard the current line, and start an empty one."""
        self._show("")
        self.sought = None
        self.overlong = False
        self._drafts.clear()
        self._place = len(self.history)

    # --- drawing --------------------------------------------------------------------------------

    def window(self, room: int) -> tuple[str, int]:
        """Return the part of the text around the cursor that fits `room` columns, and the cursor's column in it."""
        at = columns(self.text[: self.cursor])
        room = max(2, room)
        half = room // 2
        start = 0 if at < room else ((at - room) // half + 1) * half
        shown, first, column = "", -1, 0
        for char, wide in graphemes(self.text):
            if column >= start and column + wide <= start + room:
                first = column if first < 0 else first
                shown += char
            column += wide
        return shown, at - (first if first >= 0 else start)
