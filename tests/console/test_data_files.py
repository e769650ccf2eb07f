"""Data files as people and spreadsheets save them."""

import pytest

from dida.console.data_files import parse_data
from dida.errors import UserError

QUOTED = b'"name","Ada"\r\n"Smith, John",42\r\ncity,"Lisbon, PT"\r\n'
SEMICOLONS = b"apples;3,50\r\npears;2,25\r\n"


@pytest.mark.parametrize(
    ("data", "form", "records"),
    [
        (b"stock,12\r\n,\r\n,,\r\n", (), {"stock": "12"}),
        (
            b'k,a,b\nj,{"a": "b"}\ns,"x"\ne,""\na;b,1',
            (),
            {"k": "a,b", "j": '{"a": "b"}', "s": '"x"', "e": '""', "a;b": "1"},
        ),
        (QUOTED, ("--csv",), {"name": "Ada", "Smith, John": "42", "city": "Lisbon, PT"}),
        (b'\xef\xbb\xbfk,"a\r\n""b""",,\r\n,\r\ne,', ("--csv",), {"k": 'a\r\n"b"', "e": ""}),
        pytest.param(b"k," + b"x" * 200_000, ("--csv",), {"k": "x" * 200_000}, id="long"),
        (b"sep=;\r\n" + SEMICOLONS, ("--csv=;",), {"apples": "3,50", "pears": "2,25"}),
        ("k\té\r\n".encode("utf-16"), ("--csv=tab",), {"k": "é"}),
        (b'"a";1,2', ("--raw",), {'"a";1': "2"}),
        (b"sep=,\r\napples,3\r\n", (), {"apples": "3"}),
        (b'\xef\xbb\xbf"SEP=,",,\r\n' + QUOTED, (), {"name": "Ada", "Smith, John": "42", "city": "Lisbon, PT"}),
        (b"sep=;\r\n" + SEMICOLONS, (), {"apples": "3,50", "pears": "2,25"}),
        (b"sep=;\r\n" + SEMICOLONS, ("--csv",), {"apples": "3,50", "pears": "2,25"}),
        (b"sep=\t\na\t1", (), {"a": "1"}),
        (b"sep=|\na|1,2", (), {"a": "1,2"}),
        (b"sep=,\na,1", ("--raw",), {"sep=": "", "a": "1"}),
        (b"sep=,x\nsep=,", (), [("sep=", "x"), ("sep=", "")]),
    ],
)
def test_records(data, form, records):
    expected = list(records.items()) if isinstance(records, dict) else records
    assert [(row.key, row.value) for row in parse_data(data, "f", *form)] == expected


@pytest.mark.parametrize(
    ("data", "form", "message"),
    [
        (QUOTED, (), "f line 1: .*quotes.*--csv"),
        (b'a,1\nk,"{""a"": 1}"', (), "f line 2: .*quotes"),
        (SEMICOLONS + b"figs;2", (), "f line 1: .*semicolons"),
        (SEMICOLONS, ("--csv",), "semicolons"),
        (b"a\t1", (), "tabs"),
        (b"sep=,\na,1;2", ("--csv=;",), "f line 1: .*separator is ','.*leave out --csv=;"),
        (b"sep=,\na,1\nb,2,3", (), "f line 3: expected 2 columns"),
        (b'a,"1\n2"\nk,a,b', ("--csv",), "f line 3: expected 2 columns"),
        (b'a,1\nk,"open\nb,2', ("--csv",), "f line 2: invalid CSV"),
    ],
)
def test_ambiguous_files_are_refused(data, form, message):
    with pytest.raises(UserError, match=message):
        parse_data(data, "f", *form)


@pytest.mark.parametrize(
    ("data", "form", "message"),
    [
        (b"user;1,alice", "", "f line 1: .*semicolons"),
        (b"user\t1,alice", "", "f line 1: .*tabs"),
        (b"apples,3,\r\npears,2,\r\n", "", "f line 1: every line ends with a comma: add --csv"),
        (b"apples,3,,\r\npears,,,\r\n", "", "every line ends with a comma"),
        (b"Stock report,\r\n,\r\napples,3\r\n", "", "f line 1: 'Stock report' looks like a title: remove it"),
        (b"\nStock report,,\nMarch,,\n\napples,3,\n", "--csv", "f line 2: .*title"),
    ],
)
def test_what_a_spreadsheet_adds_is_refused_unless_the_file_is_raw(data, form, message):
    with pytest.raises(UserError, match=message):
        parse_data(data, "f", form)
    assert parse_data(data, "f", "--raw")


@pytest.mark.parametrize(
    ("data", "form", "keys"),
    [
        (b"\xef\xbb\xbfKey, VALUE\napples,3\nkey,value\n", "", ["apples", "key"]),
        (b'sep=;\n"key";"value"\napples;3\n', "", ["apples"]),
        (b"key,value\napples,3\n", "--raw", ["key", "apples"]),
        (b"key,1\n", "", ["key"]),
        (b"apples,3,\r\npears,2,\r\n", "--csv", ["apples", "pears"]),
        (b"apples,3,\r\npears,2\r\n", "", ["apples", "pears"]),
        (b'"two\nlines",\napples,3\n', "--csv", ["two\nlines", "apples"]),
        (b"pears,2\n\nplums,\n\napples,3\n", "", ["pears", "plums", "apples"]),
        (b"pears,\n\napples,\n", "", ["pears", "apples"]),
        (b"", "", []),
    ],
)
def test_only_a_header_is_skipped(data, form, keys):
    assert [row.key for row in parse_data(data, "f", form)] == keys


@pytest.mark.parametrize("data", [b"\xef\xbb\xbfa,1\r\nb,2\r\n\xe9", "a,1\r\nb,2\r\nc".encode("utf-16")[:-1]])
def test_a_bad_byte_is_refused_with_its_line(data):
    with pytest.raises(UserError, match=r"f is not text in UTF-8 \(line 3\)"):
        parse_data(data, "f")
