"""Parses the files that commands name: data files of keys and values, files of inputs, and plain lines."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from io import StringIO
from itertools import islice, pairwise
from typing import NamedTuple

from dida.base.text import MAX_FILE_BYTES, decode_text, lines_of
from dida.errors import UserError, shown

RAW = "--raw"
CSV_SEPARATORS = {"--csv": ",", "--csv=;": ";", "--csv=tab": "\t"}
_CSV_QUOTING = re.compile(r'"(?:[^"]|"")*"\s*,.*|[^,]*,\s*"[^"\\]*(?:""[^"]*)+"')
"""Matches a `key,value` line that uses CSV quoting.

Either the key is quoted, or the value is quoted and contains doubled quotes, which rules out JSON.
"""
_SEPARATOR_HINT = re.compile(r'("?)sep=([^\w" ])\1(?:\2| )*', re.IGNORECASE)
"""The first line with which a file tells Excel its separator. A spreadsheet may have quoted or padded it."""


def decoded_lines(data: bytes, name: str) -> Iterator[tuple[int, str]]:
    """Return the number and text of each line of the file `name`. Raises UserError if it is not text."""
    return enumerate(lines_of(decode_text(data, name)), start=1)


class Row(NamedTuple):
    """One record of a data file, with its line number, counted from 1."""

    line: int
    key: str
    value: str


def parse_data(data: bytes, name: str, form: str = "") -> tuple[Row, ...]:
    """Return the records of a data file. Raises UserError, which names the file and line.

    `form` selects the format:

    - A key of `CSV_SEPARATORS` reads the file as CSV.
    - `RAW` splits each line at its first comma.
    - "" does the same, but refuses a file that seems to need a CSV format. Other quotes stay in the value.

    Except with `RAW`, a first line `sep=X` also selects CSV, a header `key,value` is skipped, and a title is refused.
    """
    rows = _rows(data, name, form)
    if form == RAW:
        return rows
    if rows and (rows[0].key.strip().lower(), rows[0].value.strip(", ").lower()) == ("key", "value"):
        rows = rows[1:]
    if title := _title_rows(rows):
        advice = f"remove it, or add {RAW} to store it as a record"
        raise UserError(f"{name} line {title[0].line}: {shown(title[0].key)} looks like a title: {advice}")
    return rows


def _rows(data: bytes, name: str, form: str) -> tuple[Row, ...]:
    lines, hint = [], None
    for number, text in decoded_lines(data, name):
        if number == 1 and form != RAW:
            hint = _SEPARATOR_HINT.fullmatch(text)
        if text.replace(",", "").strip():
            lines.append((number, text.strip()))

    if hint:
        if form not in ("", "--csv") and CSV_SEPARATORS[form] != hint[2]:
            raise UserError(f"{name} line 1: the file says that its separator is {hint[2]!r}: leave out {form}")
        return tuple(_csv_rows(decode_text(data, name), name, hint[2], first_line=2))
    if lines and form in ("", "--csv") and (doubt := _other_separator(lines, name)):
        raise UserError(doubt)
    if form in CSV_SEPARATORS:
        return tuple(_csv_rows(decode_text(data, name), name, CSV_SEPARATORS[form]))

    rows: list[Row] = []
    for number, text in lines:
        if form != RAW and _CSV_QUOTING.fullmatch(text):
            advice = f"add --csv to read the file as CSV, or {RAW} to keep the quotes"
            raise UserError(f"{name} line {number}: {shown(text)} has CSV quotes: {advice}")
        key, comma, value = text.partition(",")
        if not comma:
            raise UserError(f"{name} line {number}: missing comma in {shown(text)}: write key,value")
        rows.append(Row(number, key.strip(), value.strip()))
    if rows and not form and all(row.value.endswith(",") for row in rows):
        advice = f"add --csv to drop those commas, or {RAW} to keep them in the values"
        raise UserError(f"{name} line {rows[0].line}: every line ends with a comma: {advice}")
    return tuple(rows)


def _title_rows(rows: Sequence[Row]) -> Sequence[Row]:
    """Return the first rows if they look like a spreadsheet's title: they have no values, and an empty row follows."""
    count = 0
    for number, (row, following) in enumerate(pairwise(rows), start=1):
        if row.value.strip(", "):
            break
        last_line = row.line + row.key.count("\n")
        if following.line > last_line + 1:
            count = number
    has_table = any(row.value.strip(", ") for row in rows[count:])
    return rows[:count] if has_table else ()


def _other_separator(lines: list[tuple[int, str]], name: str) -> str:
    """Return a message if the file seems to be separated by semicolons or tabs, or else an empty string."""
    for form, separators in (("--csv=;", "semicolons"), ("--csv=tab", "tabs")):
        keys = (re.sub(r'^"[^"]*"', "", text).partition(",")[0].rstrip() for _, text in lines)
        if all(CSV_SEPARATORS[form] in key for key in keys):
            advice = f"add {form} to read it that way, or {RAW} to split at the first comma"
            return f"{name} line {lines[0][0]}: the file seems to be separated by {separators}: {advice}"
    return ""


def _csv_rows(text: str, name: str, separator: str, first_line: int = 1) -> Iterator[Row]:
    csv.field_size_limit(MAX_FILE_BYTES)
    lines = islice(StringIO(text, newline=""), first_line - 1, None)
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)
    number = first_line
    try:
        for cells in reader:
            if "".join(cells).strip():
                if len(cells) < 2 or any(cells[2:]):
                    advice = f"write a key and a value, in double quotes if they contain {separator!r}"
                    raise UserError(f"{name} line {number}: expected 2 columns, got {len(cells)}: {advice}")
                yield Row(number, cells[0], cells[1])
            number = reader.line_num + first_line
    except csv.Error as problem:
        raise UserError(f"{name} line {number}: invalid CSV ({problem}): check its double quotes") from None


def parse_inputs(data: bytes, name: str) -> tuple[tuple[int, str], ...]:
    """Parse a file with one input per line, and return (line number, input) pairs.

    Lines are stripped, and blank lines are skipped. Raises UserError, whose message gives the file and any faulty line.
    """
    inputs: list[tuple[int, str]] = []
    for number, text in decoded_lines(data, name):
        if text.strip():
            inputs.append((number, text.strip()))
    if not inputs:
        raise UserError(f"{name}: missing input: write one per line")
    return tuple(inputs)
