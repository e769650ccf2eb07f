"""The telnet protocol (RFC 854) beneath the lines of a connection.

A node never starts a negotiation, so programs see none of this. It refuses every option, which keeps a client in line
mode, where the terminal edits and echoes. The exception is the timing mark (RFC 860): after an interrupt, a client
discards all output until that is answered.

`twisted.conch.telnet` does not fit here: it raises on SUSP (Ctrl-Z), and runs Python code for every byte of text.
"""

from __future__ import annotations

import re

from dida.protocols.wire.grammar import LineBuffer

NUL, IAC = 0, 255
"""The NUL byte, and telnet's "interpret as command" byte.

No request contains them, so a connection needs no `TelnetReader` until one of them arrives.
"""
SUSP, ABORT, BRK, IP, AYT, EC, EL = 237, 238, 243, 244, 246, 247, 248
WILL, WONT, DO, DONT = 251, 252, 253, 254
TIMING_MARK = 6

_SUBNEGOTIATION = rb"\xfa (?: (?!\r\n)[^\xff] | \xff\xff ){0,512}"
"""The pattern of a telnet subnegotiation.

A subnegotiation that exceeds 512 bytes, or runs past a CRLF, is treated as text. The line that contains it is then
refused, but later lines work normally.
"""
_COMMAND = re.compile(
    rb"""\xff (?: [\xfb-\xfe].             # WILL, WONT, DO or DONT, and an option
                | [\xec-\xf9\xff]          # a command of one byte, or an escaped IAC
                | %b \xff\xf0
                | (?P<incomplete> (?: [\xfb-\xfe] | %b \xff? )? \Z ) )"""
    % (_SUBNEGOTIATION, _SUBNEGOTIATION),
    re.DOTALL | re.VERBOSE,
)


class TelnetReader:
    """Takes telnet's commands out of a connection's bytes, and passes the text on to its line buffer."""

    def __init__(self, buffer: LineBuffer) -> None:
        self._buffer = buffer
        self._incomplete_command = b""
        self._line_is_damaged = False
        self._follows_cr_nul = False

    def take(self, data: bytes) -> tuple[list[bytes], bytes]:
        """Return the lines that `data` completes, and the answers to its commands, which must be sent first."""
        data = self._incomplete_command + data
        self._incomplete_command = b""
        lines: list[bytes] = []
        answers = bytearray()

        position = 0
        for command in _COMMAND.finditer(data):
            if command.start() > position:
                lines += self._take_text(data[position : command.start()])
            position = command.end()
            if command["incomplete"] is None:
                answers += self._execute(command[0])
            else:
                self._incomplete_command = command[0]

        lines += self._take_text(data[position:])
        return lines, bytes(answers)

    def _take_text(self, text: bytes) -> list[bytes]:
        """Buffer text, and return the lines that it completes. CR NUL (Enter in character mode) ends a line too."""
        lines: list[bytes] = []
        if text.startswith(b"\0") and self._buffer.unfinished.endswith(b"\r"):
            del self._buffer.unfinished[-1]
            text = b"\r" + text
        for number, piece in enumerate(text.split(b"\r\0")):
            if number:
                lines += self._buffer.take(b"\r\n")
                self._follows_cr_nul = True
            ended = self._buffer.take(piece)
            if ended and self._follows_cr_nul:
                self._follows_cr_nul = False
                if not ended[0]:  # a client that is given CRLF sends CR NUL CR LF, which is one line end
                    del ended[0]
            lines += ended
        if lines:
            self._line_is_damaged = False
        return lines

    def _execute(self, command: bytes) -> bytes:
        """Apply a command to the unfinished line, and return its answer, if it has one."""
        code = command[1]
        if code == DO:
            return bytes((IAC, WILL if command[2] == TIMING_MARK else WONT, command[2]))
        if code == WILL:
            return bytes((IAC, DONT, command[2]))
        if code == AYT:
            return b"[yes]\r\n"

        if code in (IP, SUSP, BRK, ABORT, EL):
            self._cancel_line()
        elif code == EC:
            self._buffer.take(b"\b")
        elif code == IAC:
            self._buffer.take(b"\xff")
        return b""

    def _cancel_line(self) -> None:
        """Discard the unfinished line after an interrupt, unless the line is not valid UTF-8.

        In that case, the interrupt may really be a byte of a character. Debian's telnet ignores the top bit when it
        looks for control keys, so it sends BRK for the second byte of `Ü`. Such a line is kept, and is later refused as
        a whole. Otherwise the rest of it would be executed as a request.
        """
        if self._line_is_damaged:
            return
        try:
            self._buffer.unfinished.decode()
        except UnicodeDecodeError:
            self._line_is_damaged = True
        else:
            self._buffer.unfinished.clear()
