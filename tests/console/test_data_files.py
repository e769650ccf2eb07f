"""Data files as people and spreadsheets save them."""

import pytest

from dida.console.data_files import parse_data, title_rows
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


@pytest.mark.parametrize(("key", "separators"), [("user;1", "semicolons"), ("user\t1", "tabs")])
def test_another_separator_in_every_key_is_a_warning(key, separators):
    warnings = []
    assert parse_data(f"{key},alice".encode(), "f", warn=warnings.append) == ((1, key, "alice"),)
    assert separators in warnings[0]


@pytest.mark.parametrize(
    ("data", "form", "value", "warns"),
    [
        (b"apples,3,\r\npears,2,\r\n", "", "3,", True),
        (b"apples,3,,\r\npears,,,\r\n", "", "3,,", True),
        (b"apples,3,\r\npears,2,\r\n", "--csv", "3", False),
        (b"apples,3,\r\npears,2,\r\n", "--raw", "3,", False),
        (b"apples,3,\r\npears,2\r\n", "", "3,", False),
        (b"apples,\r\npears,\r\n", "", "", False),
    ],
)
def test_a_comma_at_the_end_of_every_line_is_a_warning(data, form, value, warns):
    warnings = []
    assert parse_data(data, "f", form, warnings.append)[0] == (1, "apples", value)
    assert len(warnings) == warns
    assert all("every line ends with a comma" in each and "--csv reads 'apples' as '3'" in each for each in warnings)


@pytest.mark.parametrize(
    ("data", "form", "lines"),
    [
        (b"Stock report,\r\n,\r\napples,3\r\n", "", [1]),
        (b"\nStock report,,\nMarch,,\n\napples,3,\n", "", [2, 3]),
        (b'sep=;\n"Stock\nreport";\n;\napples;3\n', "", [2]),
        (b'"two\nlines",\napples,3\n', "--csv", []),
        (b"pears,\napples,3\n", "", []),
        (b"pears,2\n\nplums,\n\napples,3\n", "", []),
        (b"pears,\n\napples,\n", "", []),
        (b"", "", []),
    ],
)
def test_a_title_has_no_value_and_stands_above_an_empty_row(data, form, lines):
    assert [row.line for row in title_rows(parse_data(data, "f", form))] == lines
