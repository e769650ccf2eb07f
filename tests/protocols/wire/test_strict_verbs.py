"""Verbs that refuse unknown fields."""

import pytest

from dida.errors import BadRequest
from dida.protocols.wire.grammar import decode
from dida.protocols.wire.messages import Commit, vocabulary


@pytest.mark.parametrize("field", ["check", "Checks", "write"])
def test_commit_refuses_a_misspelt_member(field):
    with pytest.raises(BadRequest, match=f"unknown member '{field}'.*checks"):
        decode(f'commit {{"{field}": {{"a": "1.1"}}, "writes": {{"a": "x"}}}}'.encode(), vocabulary(Commit))
