"""Which replies to `status` get a node refused."""

import pytest

from dida import __version__
from dida.errors import FORBIDDEN, Unreachable
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.releases import release_refusal


@pytest.mark.parametrize("release", ["0.4.0", "0.9.0", "0.12.0", "0.13.11"])
def test_an_older_release_is_refused_with_one_line(release):
    assert release_refusal("the worker w1", Ok((), {"pid": 7, "release": release})) == (
        f"the worker w1 runs DIDA {release} and is refused, since a rolling upgrade needs 0.14.0 or later:"
        " stop all machines, upgrade them, then start them again"
    )


def test_a_node_that_names_no_release_is_older_than_all_that_do():
    assert "runs DIDA 0.3.0 or earlier and" in release_refusal("the worker w1", Ok((), {"pid": 7}))


@pytest.mark.parametrize("release", ["0.14.0", __version__, "0.15.0.dev1", "0.100.0", "1.0.0", "unknown", None])
def test_no_other_release_is_refused(release):
    assert not release_refusal("the worker w1", Ok((), {"pid": 7, "release": release}))


@pytest.mark.parametrize("status", [Unreachable("no connection"), Error(FORBIDDEN, ("no",)), Ok()])
def test_no_answer_is_no_refusal(status):
    assert not release_refusal("the worker w1", status)
