"""Errors that 0.11.0 has pickled still load, since result backends and users' caches store them.

`pickled_errors.json` is the output of this file when that release runs it as a script.
"""

import json
import pickle  # noqa: TID251 - the samples are our own
import sys
from base64 import b64decode, b64encode
from pathlib import Path

import pytest

import dida
from dida import errors
from dida.client.connections.membership import Removed
from dida.client.connections.project_system import NotRunning
from dida.client.outcomes import Outcome
from dida.client.storage.operations import NoOther

SAMPLES = [
    *(errors.DidaError(code, "what", "is wrong", object={"why": "a reason"}) for code in (*errors.STATUS, "other")),
    *(kind("what is wrong") for kind in (errors.Unreachable, errors.Unconfirmed, errors.UnconfirmedTimedOut)),
    *(kind("what is wrong") for kind in (errors.UserError, errors.InvalidValue, errors.Damaged, dida.NonRetryable)),
    *(kind("what is wrong") for kind in (NotRunning, NoOther, Removed, dida.Cancelled)),
    dida.StepFailed("charge", "ValueError", "no card", "1-abc"),
    dida.RunFailed(Outcome("1-abc", "failed", "", "no card", {"ms": 2.0})),
]


def name_of(error):
    return f"{type(error).__name__} {getattr(error, 'code', '')}".strip()


@pytest.mark.parametrize("expected", SAMPLES, ids=name_of)
def test_an_error_of_the_last_release_loads_with_all_its_attributes(expected):
    stored = json.loads(Path(__file__).with_name("pickled_errors.json").read_text())
    loaded = pickle.loads(b64decode(stored[name_of(expected)]))
    assert (type(loaded), str(loaded), vars(loaded)) == (type(expected), str(expected), vars(expected))


if __name__ == "__main__":
    json.dump({name_of(each): b64encode(pickle.dumps(each)).decode() for each in SAMPLES}, sys.stdout, indent=1)
