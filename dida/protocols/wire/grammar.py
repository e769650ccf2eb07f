"""Encodes and decodes the lines of the line protocol.

    line  = [ "#" tag SP ] verb *( SP word ) [ SP object ] (CRLF | LF)
    reply = [ "#" tag SP ] ( "ok" | "no" | "error" SP code ) *( SP word ) [ SP object ]

A word is bare, or a JSON string in double quotes; the object is one JSON object up to the end of the line. `decode` and
`encode` are inverses, as are `decode_reply` and `encode_reply`. Decoding is lenient where a person types (runs of
blanks and tabs), encoding is strict. Lines here have no line end; `LineBuffer` cuts them out of a stream of bytes.

Most lines are plain: bare words between blanks, perhaps an object. Those are split in a few steps; all others, and
malformed ones, are scanned token by token. Both ways give the same result for the same line.

The module is long because both ways, and both directions, share the same few patterns.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from itertools import islice
from json.decoder import JSONDecoder
from typing import Any, TypeVar, cast

import msgspec
from msgspec import structs

from dida.base import decoding
from dida.base.permissions import Permission
from dida.base.scalars import as_base_type, scalar_base
from dida.base.versions import Version
from dida.errors import BadRequest, UnknownVerb
from dida.protocols.wire.messages import FIRST, Epoch, Error, Form, No, Ok, Reply, Request, Several, form_of

MAX_LINE = 2**20
"""Default limit of a line in bytes, without its line end."""
HIGHEST_LIMIT = 2**30
"""The highest line length limit that can be configured, in bytes."""
LONGEST_LINE = HIGHEST_LIMIT + 2**26
"""The length limit for a node's replies, and for lines between storage nodes, in bytes.

Such a line may hold a record of the maximum size with its metadata, or a page of a listing.
"""
MAX_TAG = 64
MAX_WORDS = 2000
"""The most words in a line, including the verb. No request needs that many."""
_MANY_WORDS = f"more than {MAX_WORDS} words: no verb takes as many"
_QUOTE_JSON = "if the JSON is a value, quote it: put it in double quotes, with a backslash before each quote inside"
MAX_UNCHECKED_LINE_BYTES = 2**16
"""The line length in bytes up to which the JSON object is parsed without checking `MAX_PARTS`."""
MAX_PARTS = 40_000
"""The most strings, commas, colons and brackets in the JSON object of a client's line.

Only lines longer than `MAX_UNCHECKED_LINE_BYTES` are checked. The limit bounds memory, since even a small field takes a
hundred bytes once it is parsed.
"""
_BEGIN = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|(?:\A|[ \t])\{', re.DOTALL)
_PART = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[:,\[{]', re.DOTALL)
"""Matches one token that counts towards `MAX_PARTS`.

An unclosed string matches up to the end of the line, as in `_BEGIN`. Otherwise the search would restart at each quote
inside it, which would take too long.
"""
MAX_TYPED_LINE_BYTES = 4096
"""The longest line, in bytes, in which terminal editing keys such as backspace are still applied."""
MAX_IGNORED = 100
"""The most ignored fields that one reply names."""
MAX_NAME = 100
"""The most characters of an unknown field's name that a reply quotes."""

_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\{.*|[^ \t"\[][^ \t"]*+', re.DOTALL)
"""Matches a quoted string, the object or a bare word. It is possessive, so a million escapes take no memory."""
_BLANKS = re.compile(r"[ \t]*+")
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f]")
_NOT_IN_STRINGS = re.compile(r"[\x00-\x1f]")
"""Characters that JSON requires to be escaped."""
_BARE = re.compile(r'[^#\s"\{\[\x00-\x1f\x7f-\x9f][^\s"\{\[\x00-\x1f\x7f-\x9f]*')
_ESCAPED_CHARACTERS = {0x7F: "\x7f", 0xC2: "".join(map(chr, range(0x80, 0xA0))), 0xE2: "\u2028\u2029"}
"""The characters that JSON allows unescaped, but that `quote` escapes in a word, by their first byte in UTF-8."""
_NEEDS_ESCAPE = re.compile(f"[{''.join(_ESCAPED_CHARACTERS.values())}]")
_NOT_SEPARATORS = bytes(set(range(256)) - set(b",:[{"))
_TAGGED = re.compile(r"[ \t]*#([^\s\x00-\x1f\x7f-\x9f]{1,64})(?=[ \t]|\Z)")

SURROGATES = "half a surrogate pair: text that can't be encoded as UTF-8"
_WORDLESS = re.compile(rb"(?:#([\x21-\x7e]{1,64}) )?([a-z-]+) (?=\{)")
"""Matches a verb that is followed directly by an object, as is usual between nodes."""

_LEDGER_COMMIT = re.compile(rb"(#\S+ )?ledger-commit ")
_CR = ord("\r")
"""The carriage return as an integer.

In a short line, the `in` operator finds an integer several times faster than a bytes object.
"""

_parse_json = msgspec.json.Decoder().decode
_scan_json = JSONDecoder().raw_decode
"""A JSON parser that finds the end of a value by itself. It takes three times as long as `_parse_json`."""


class LineBuffer:
    """Splits a byte stream into lines, however it is chunked.

    It buffers one unfinished line of at most `limit` bytes. A longer line sets `overlong`, and is dropped along with
    everything after it. As an exception, a `ledger-commit` line may always have `MAX_LINE` bytes.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.overlong = False
        self._begun = bytearray()

    @property
    def unfinished(self) -> bytearray:
        """The bytes since the last line end. Clearing them discards that line."""
        return self._begun

    def take(self, data: bytes) -> list[bytes]:
        """Return the lines that `data` completes, without their line ends (LF or CRLF)."""
        if self.overlong:
            return []
        lines: list[bytes] = []
        end = data.rfind(b"\n")
        if end >= 0:
            if self._begun:
                self._begun += data[:end]
                whole = bytes(self._begun)
                self._begun.clear()
            else:
                whole = data[:end]
            data = data[end + 1 :]
            lines = whole.split(b"\n")
            if _CR in whole:
                lines = [line.removesuffix(b"\r") for line in lines]
            if len(whole) > self.limit:
                for place, line in enumerate(lines):
                    if self._is_too_long(line):
                        self.overlong = True
                        return lines[:place]
        self._begun += data
        if len(self._begun) > self.limit and self._is_too_long(self._begun.removesuffix(b"\r")):
            self.overlong = True
            self._begun.clear()
        return lines

    def _is_too_long(self, line: bytes | bytearray) -> bool:
        # A scheduler sizes its commits for the default limit, and would repeat a refused one for ever.
        if len(line) <= MAX_LINE and _LEDGER_COMMIT.match(line):
            return False
        return len(line) > self.limit


def _encode_custom_type(value: Any) -> Any:
    """Encode a type that msgspec does not know (its `enc_hook`)."""
    if isinstance(value, Version):
        return str(value)
    if scalar_base(type(value)):
        return as_base_type(value)
    raise TypeError(f"{type(value).__name__} can't go on the wire")


def _read(kind: type, value: Any) -> Any:
    """Decode a type that msgspec does not know (its `dec_hook`)."""
    if kind is Version and isinstance(value, str):
        return Version.parse(value)
    raise ValueError(f"expected a {kind.__name__.lower()}")


_json = msgspec.json.Encoder(enc_hook=_encode_custom_type).encode
_json_lines = msgspec.json.Encoder(enc_hook=_encode_custom_type).encode_lines


def quote(word: str) -> str:
    """Return the word as it goes on a line: bare if possible, else as a JSON string."""
    return word if word.isalnum() or _BARE.fullmatch(word) else _as_string(word).decode()


def _quoted_bytes(word: str) -> bytes:
    return word.encode() if word.isalnum() or _BARE.fullmatch(word) else _as_string(word)


def _as_string(word: str) -> bytes:
    quoted = _json(word)
    for first_byte, characters in _ESCAPED_CHARACTERS.items():  # these searches are far quicker than the expression
        if first_byte in quoted and any(each in word for each in characters):
            return _NEEDS_ESCAPE.sub(lambda m: f"\\u{ord(m[0]):04x}", quoted.decode()).encode()
    return quoted


def tag_of(line: bytes) -> str | None:
    """Return the tag of a line that `decode` refused, as far as it can be read."""
    match = _TAGGED.match(line.decode(errors="replace").lstrip(_STRAY_KEYS))
    return match[1] if match else None


def _split(line: bytes) -> tuple[str | None, list[str], dict[str, Any]]:
    """Return tag, words and object of a line. The text of a BadRequest says what is malformed."""
    first_quote = line.find(b'"')
    at = line.find(b" {", 0, len(line) if first_quote < 0 else first_quote)
    if at < 0 <= first_quote:
        return _split_around_string(line, first_quote) or _scan(line)
    try:
        text = (line if at < 0 else line[:at]).decode()
        # Of all blanks only the space is printable, so that split() cuts at nothing else.
        if not text.isprintable() or " [" in text or text[:1] in "[{":
            return _scan(line)
        words = text.split(None, MAX_WORDS)
        fields: dict[str, Any] = {} if at < 0 else _parse_json(line[at + 1 :])
    except (UnicodeDecodeError, msgspec.DecodeError, RecursionError):
        return _scan(line)
    tag = None
    if words and words[0][0] == "#":
        tag = words.pop(0)[1:]
    if not words or tag == "" or (tag is not None and len(tag) > MAX_TAG):
        return _scan(line)
    if len(words) > MAX_WORDS - (tag is not None):
        raise BadRequest(_MANY_WORDS)
    return tag, words, fields


def _split_around_string(line: bytes, start: int) -> tuple[str | None, list[str], dict[str, Any]] | None:
    """Split a valid line whose only quoted word begins at `start`. Return None for others, and for some of those.

    The line stays in bytes, since one wide character would make all of it slow to decode and to encode again.
    """
    end = line.find(b'" ', start + 1) + 1 or len(line)
    next_quote = line.find(b'"', end)
    if line[start - 1 : start] != b" " or line[end - 1 : end] != b'"':
        return None
    if next_quote >= 0 and line.find(b" {", end, next_quote) < 0:
        return None
    try:
        word = _parse_json(line[start:end])
        tag, words, fields = _split(b"%b_%b" % (line[:start], line[end:]))
    except (ValueError, BadRequest):
        return None
    words[len(line[:start].split()) - (tag is not None)] = word
    return tag, words, fields


def _scan(line: bytes) -> tuple[str | None, list[str], dict[str, Any]]:
    """Return the tag, words and object of any line, token by token. This is the slow path of `_split`."""
    try:
        text = line.decode()
    except UnicodeDecodeError as problem:
        raise BadRequest(_not_utf8(problem)) from None
    tag = None
    words: list[str] = []
    fields: dict[str, Any] = {}
    at, end = 0, len(text)
    may_guess = True
    while True:
        blanks = _BLANKS.match(text, at)
        at = blanks.end() if blanks is not None else at
        if at == end:
            break
        if len(words) >= MAX_WORDS:
            raise BadRequest(_MANY_WORDS)
        if text[at] == "#" and not words and tag is None:
            match = _TAGGED.match(text)
            if match is None:
                raise BadRequest(f"a tag is # and 1 to {MAX_TAG} printable characters without blanks")
            tag = match[1]
            at = match.end()
            continue
        if text[at] == '"':
            string = _usual_string(text, at) if may_guess else None
            may_guess = string is not None  # every wrong guess may read the whole rest of the line
            if string := string or _any_string(text, at):
                words.append(string[0])
                at = string[1]
                continue
        match = _TOKEN.match(text, at)
        if match is None or (match.end() < end and text[match.end()] not in " \t"):
            raise BadRequest(_what_is_wrong(text, at))
        token = match[0]
        if token[0] == "{":
            fields = _json_at(text, at, end, "object")
        elif (control := (_NOT_IN_STRINGS if token[0] == '"' else _CONTROL).search(token)) is not None:
            raise BadRequest(_control_character(control[0], at + control.start()))
        elif token[0] == '"':
            words.append(_json_at(text, at, match.end(), "string"))
        else:
            words.append(token)
        at = match.end()
    if not words:
        raise BadRequest("no verb: a line begins with one, try help")
    return tag, words, fields


def _usual_string(text: str, start: int) -> tuple[str, int] | None:
    """Try to parse the quoted word at `start` quickly, by guessing where it ends.

    The guess is the next quote that is followed by a space, or else the end of the text. Return the word and its end
    index, or None if the guess is wrong.
    """
    end = text.find('" ', start + 1) + 1 or len(text)
    if text[end - 1] != '"':
        return None
    try:
        return _parse_json(text[start:end]), end
    except msgspec.DecodeError:
        return None


def _any_string(text: str, start: int) -> tuple[str, int] | None:
    """Parse the quoted word at `start`, and return it with its end. Return None if it is malformed."""
    try:
        word, end = _scan_json(text, start)
        if not word.isascii():
            word.encode()  # this parser accepts half a surrogate pair
    except ValueError:
        return None
    return (word, end) if text[end : end + 1] in ("", " ", "\t") else None


def _json_at(text: str, start: int, end: int, what: str) -> Any:
    try:
        return _parse_json(text[start:end])
    except (msgspec.DecodeError, RecursionError) as problem:
        raise BadRequest(f"bad JSON {what} at column {start + 1}: {_lower(problem)}") from None


def _not_utf8(problem: UnicodeDecodeError) -> str:
    text = f"not UTF-8 at byte {problem.start + 1}: send text as UTF-8"
    if problem.reason != "invalid start byte":  # a character has lost one of its later bytes
        text += "; telnet damages some characters, so use nc, or JSON escapes in double quotes"
    return text


def _control_character(found: str, column: int) -> str:
    return f"control character at column {column + 1}: write it in a JSON string, as \\u{ord(found):04x}"


def _what_is_wrong(text: str, column: int) -> str:
    if text[column] == '"':
        return f"a string that begins at column {column + 1} is not closed by a double quote before a blank"
    if text[column] == "[":
        return f"'[' at column {column + 1}: a word with it is written as a JSON string in double quotes"
    return f"a double quote inside the word at column {column + 1}: write the whole word as a JSON string"


def _lower(problem: object) -> str:
    text = str(problem)
    return text[:1].lower() + text[1:] if text[1:2].islower() else text


_STRAY_KEYS = "\x03\x04\x0f\x1a\x1c\udcf2"
"""Ctrl-C, Ctrl-D, Ctrl-O, Ctrl-Z and Ctrl-Backslash, and the byte of telnet's Synch that is not sent as urgent data."""
_ERASE = "\x08\x7f"


def as_meant(line: bytes) -> bytes:
    """Return a typed line without the characters that were deleted, and without the control keys pressed before it."""
    if len(line) > MAX_TYPED_LINE_BYTES:
        return line
    text = line.decode(errors="surrogateescape").lstrip(_STRAY_KEYS)
    if not any(erase in text for erase in _ERASE):
        return text.encode(errors="surrogateescape")
    kept: list[str] = []
    for character in text:
        if character not in _ERASE:
            kept.append(character)
        elif kept:
            kept.pop()
    return "".join(kept).encode(errors="surrogateescape")


def decode(
    line: bytes, vocabulary: Mapping[str, type[Request]], ignored: list[str] | None = None
) -> tuple[str | None, Request]:
    """Parse a line, and return its tag and its request.

    Raises BadRequest or UnknownVerb. The caller can then still get the tag from `tag_of`.

    Unknown fields in the JSON object are ignored, unless the verb is a `strict` one for clients. If the verb is for
    clients, their names are appended to `ignored`, so that the reply can list them (`with_ignored`).
    """
    match = _WORDLESS.match(line)
    if match is not None:
        kind = vocabulary.get(match[2].decode())
        if kind is not None and (decoder := _decoder(kind)) is not None:
            try:
                return (match[1].decode() if match[1] is not None else None), decoder.decode(line[match.end() :])
            except (ValueError, RecursionError):
                pass  # the error is described below
    if len(line) > MAX_UNCHECKED_LINE_BYTES and _has_many_parts(line):
        raise BadRequest(f"the object has more than {MAX_PARTS} parts: send less")
    try:
        tag, words, fields = _split(line)
    except BadRequest:
        meant = as_meant(line)
        if meant == line:
            raise
        tag, words, fields = _split(meant)
    kind = vocabulary.get(words[0])
    if kind is None:
        raise UnknownVerb(words[0])
    form = form_of(kind)
    given = len(words) - 1
    if given < form.required or (given > len(form.words) and not form.rest):
        text = f"expected: {form.usage}; got {given} word{'' if given == 1 else 's'} after {words[0]}"
        if 0 < given < form.required and line.rstrip().endswith(b"}"):
            text += f"; {_QUOTE_JSON}"
        raise BadRequest(text)
    if not fields.keys() <= form.names:
        unknown = [name for name in fields if name not in form.names and name not in form.words[given:]]
        if unknown and kind.strict and kind.permission is not Permission.NODE:
            raise BadRequest(
                f"unknown member {unknown[0][:MAX_NAME]!r}: {form.verb} takes {', '.join(sorted(form.names))}"
            )
        for name in unknown:
            del fields[name]
        if ignored is not None and kind.permission is not Permission.NODE:
            ignored += [name[:MAX_NAME] for name in unknown[:MAX_IGNORED]]
    try:
        if (decoder := _decoder(kind)) is not None:
            return tag, decoder.decode(_json(fields))
        if not fields and given <= form.plain:
            return tag, kind(*words[1:])
        if form.rest:
            plain = len(form.words) - 1
            fields[form.words[-1]] = words[1 + plain :]
            words = words[: 1 + plain]
        fields.update(zip(form.words, words[1:], strict=False))
        return tag, msgspec.convert(fields, kind, strict=False, dec_hook=_read)  # noqa: TID251 - prepared by _decoder
    except ValueError as problem:
        raise BadRequest(f"{_validation_error_text(problem, form)}; expected: {form.usage}") from None


def decode_wordless(verb: str, fields: msgspec.Raw, vocabulary: Mapping[str, type[Request]]) -> Request:
    """Decode a node-to-node request that has only a verb and an object. Raises BadRequest or UnknownVerb."""
    kind = vocabulary.get(verb)
    if kind is None:
        raise UnknownVerb(verb)
    decoder = _decoder(kind) if kind is not Several else None
    if decoder is None:
        raise BadRequest(f"{verb} does not share a line: send it alone")
    try:
        return decoder.decode(fields)
    except (ValueError, RecursionError):
        return decode(b"%b %b" % (verb.encode(), fields), vocabulary)[1]  # it describes the error


def _has_many_parts(line: bytes) -> bool:
    """Return True if a line's object has more than `MAX_PARTS` strings, commas, colons and brackets.

    It may then have that many fields and elements. The check does not parse the object.
    """
    last_start = len(line) - MAX_PARTS + 2  # an object that begins later is too short
    if line.find(b"{", 0, last_start) < 0:
        return False
    if not line.startswith(b"{") and all(line.find(each, 0, last_start) < 0 for each in (b" {", b"\t{")):
        return False
    if len(line.translate(None, _NOT_SEPARATORS)) <= MAX_PARTS // 2:
        return False
    for found in islice(_BEGIN.finditer(line), MAX_WORDS):
        if found[0].endswith(b"{"):
            return any(islice(_PART.finditer(line, found.start()), MAX_PARTS, None))
    return False


def _decoder_of(kind: type[Request]) -> msgspec.json.Decoder[Request] | None:
    """Return a JSON decoder for a request class, or None if the class does not qualify.

    Only requests between nodes qualify, and only if all their fields are in the JSON object.
    """
    decoding.prepare(kind)
    form = form_of(kind)
    if form.words or kind.permission is not Permission.NODE:
        return None
    return decoding.decoder(kind, strict=False, dec_hook=_read)


_decoder = cast("Callable[[type[Request]], msgspec.json.Decoder[Request] | None]", cache(_decoder_of))


def _validation_error_text(problem: Exception, form: Form) -> str:
    """Return msgspec's error text, with the field named as in the usage line."""
    text, _, where = str(problem).partition(" - at `")
    attribute = where.rpartition("$")[2].strip("`.")
    field_name = next((name for name, own, _ in form.fields if own == attribute), attribute)
    name = field_name.upper() if field_name in form.words else field_name
    if text.startswith("Invalid enum value"):
        text = f"{text.rpartition(' ')[2]} is not a valid value: expected a number or all"
    return f"{name}: {_lower(text)}" if name else _lower(text)


def encode(request: Request, tag: str | None = None) -> bytes:
    """Return the line of a request; BadRequest if it has lone surrogates, which are not text."""
    form = form_of(type(request))
    if not form.words:
        return wordless(form.verb, encode_object(request), tag)
    words: list[str] = []
    for name in form.words:
        value = getattr(request, name)
        if value is None:
            break
        if isinstance(value, tuple):
            words += value
        else:
            words.append(str(value))
    rest = {
        name: value for name, attribute, default in form.fields if (value := getattr(request, attribute)) != default
    }
    return _line(tag, form.verb, words, rest)


def wordless(verb: str, fields: bytes, tag: str | None = None) -> bytes:
    """Return the line for a verb that has no words, given its encoded JSON object as `fields`."""
    line = verb.encode() if tag is None else b"#%b %b" % (tag.encode(), verb.encode())
    return line if fields == b"{}" else b"%b %b" % (line, fields)


class _WithEpoch(msgspec.Struct, frozen=True):
    epoch: Epoch = FIRST


def epoch_in(fields: Mapping[str, Any]) -> Epoch:
    """Return the epoch that the object of a reply names."""
    return structure(fields, _WithEpoch).epoch


def with_ignored(reply: Reply, ignored: Sequence[str]) -> Reply:
    """Return the reply with the names of the request's ignored fields added, if there were any."""
    if not ignored:
        return reply
    return structs.replace(reply, object={**reply.object, "ignored": [*reply.object.get("ignored", ()), *ignored]})


def encode_reply(reply: Reply, tag: str | None = None) -> bytes:
    """Return the line of a reply; BadRequest if it has lone surrogates, which are not text."""
    if isinstance(reply, Ok):
        if not reply.words and reply.object:
            head = b"ok" if tag is None else b"#%b ok" % tag.encode()
            return b"%b %b" % (head, encode_object(reply.object))
        first = "ok"
    else:
        first = f"error {reply.code}" if isinstance(reply, Error) else "no"
    return _line(tag, first, reply.words, reply.object)


def encode_object(fields: Mapping[str, Any] | list[Any] | msgspec.Struct) -> bytes:
    """Encode the JSON object that ends a line. Raises BadRequest if it has lone surrogates."""
    try:
        return _json(fields)
    except UnicodeEncodeError:
        raise BadRequest(SURROGATES) from None


def encode_lines(objects: Iterable[msgspec.Struct | Mapping[str, Any]]) -> bytes:
    """Return the objects as lines, for a file."""
    return _json_lines(list(objects))  # msgspec 0.22 never frees the iterator of anything else


def to_json(value: Any) -> bytes:
    """Return a value as JSON, with versions as text."""
    return _json(value)


def decoder_of(shape: Any) -> msgspec.json.Decoder[Any]:
    """Return a cached decoder that reverses `to_json` for the type `shape`."""
    return _shape_decoder(shape)


def _decoder_of_shape(shape: Any) -> msgspec.json.Decoder[Any]:
    return decoding.decoder(shape, dec_hook=_read)


_shape_decoder = cast("Callable[[Any], msgspec.json.Decoder[Any]]", cache(_decoder_of_shape))


def decode_object(text: bytes, shape: type[_Shape]) -> _Shape:
    """Decode the output of `encode_object` as the type `shape`. Raises BadRequest if it does not match."""
    try:
        return cast("_Shape", _shape_decoder(shape).decode(text))
    except ValueError as problem:
        raise BadRequest(_lower(problem)) from None


def _line(tag: str | None, first: str, words: Sequence[str], fields: Mapping[str, Any]) -> bytes:
    try:
        parts = [(first if tag is None else f"#{tag} {first}").encode(), *map(_quoted_bytes, words)]
        if fields:
            parts.append(_json(fields))
    except UnicodeEncodeError:
        raise BadRequest(SURROGATES) from None
    return b" ".join(parts)


_Shape = TypeVar("_Shape")


def decode_reply(line: bytes) -> tuple[str | None, Reply]:
    """Return the reply and the tag of a line; BadRequest if it is not a reply."""
    match = _WORDLESS.match(line)
    if match is not None and match[2] == b"ok":
        try:
            fields = _parse_json(line[match.end() :])
            return (match[1].decode() if match[1] is not None else None), Ok((), fields)
        except (ValueError, RecursionError):
            pass  # the error is described below
    tag, words, fields = _split(line)
    if words[0] == "ok":
        return tag, Ok(tuple(words[1:]), fields)
    if words[0] == "no":
        return tag, No(tuple(words[1:]), fields)
    if words[0] == "error" and len(words) > 1:
        return tag, Error(words[1], tuple(words[2:]), fields)
    raise BadRequest(f"{words[0]!r} is not the beginning of a reply: expected ok, no or error CODE")


def structure(
    fields: Mapping[str, Any], shape: type[_Shape], what: str = "unexpected reply", strict: bool = True
) -> _Shape:
    """Convert a decoded JSON object to `shape`, an attrs or msgspec class.

    Raises BadRequest, with a text that begins with `what`, if it does not match. Unless `strict`, a number may be given
    as a string.
    """
    try:
        return decoding.convert(fields, shape, strict=strict, dec_hook=_read)
    except (ValueError, RecursionError) as problem:
        raise BadRequest(f"{what}: {_lower(problem)}") from None


def unstructure(value: Any) -> Any:
    """Return an attrs object (or Struct) as plain dicts, lists and words, ready for a reply's object."""
    return msgspec.to_builtins(value, enc_hook=_encode_custom_type)
