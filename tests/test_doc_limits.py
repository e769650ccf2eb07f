"""Each figure in docs/reference/limits.md names its source, so that `tests/test_docs.py` compares it with the code."""

import re

import pytest

from tools.manual.figures import FIGURE, with_figures
from tools.manual.tables import DOCS

LIMITS = (DOCS / "reference" / "limits.md").read_text()


def test_every_row_names_a_source():
    tables = re.findall(r"^\| --- .*\n((?:\|.*\n)+)", LIMITS, re.MULTILINE)
    assert tables
    assert [row for table in tables for row in table.splitlines() if not FIGURE.search(row)] == []


def test_only_an_estimate_has_no_source():
    prose = re.sub(r"```.*?```|`.*?`|\]\(.*?\)", "", FIGURE.sub("", LIMITS), flags=re.DOTALL)
    assert re.findall(r".{0,30}\d.{0,30}", re.sub(r"about \d[\d,]*", "", prose)) == []


@pytest.mark.parametrize(
    ("factor", "figure"), [("10", "90"), ("0.5", "4.5"), ("protocols.wire.options.MAX_TAGS", "180")]
)
def test_a_factor_is_a_number_or_a_constant(factor, figure):
    source = f"<!--protocols.wire.servers.MAX_SERVERS*{factor}-->"
    assert with_figures(f"0{source}") == figure + source
