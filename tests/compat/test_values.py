"""Values have the same texts, warnings and errors as in earlier releases. Run ids and replays depend on the texts.

VALUE_SEEDS in the environment sets the number of generated annotations.
"""

import os
import re
from contextvars import copy_context
from importlib import import_module
from typing import Any

import pydantic
import pytest

from dida.functions.spared import is_spared
from tests.support.random_values import Values
from tests.support.released_packages import released_package

SEEDS = int(os.environ.get("VALUE_SEEDS", "100"))


class Side:
    """The encoding of one package."""

    def __init__(self, package, monkeypatch):
        self.encoding = import_module(f"{package}.functions.encoding")
        self.unset = import_module(f"{package}.functions.unset_fields")
        self.seen = []
        monkeypatch.setattr(self.encoding, "warn", lambda text: self.seen.append(("warning", text)))
        monkeypatch.setattr(self.encoding, "_note_time_zone", lambda *where: self.seen.append(("zone", where)))

    def observe(self, annotation, options, values):
        """Return the texts, warnings and errors of sending and receiving the values, in their order."""
        self.seen = []
        codec = self.attempt(self.encoding.Codec, annotation, **options)
        for value in values if codec else ():
            self.attempt(self.round_trip, codec, value)
            self.seen.append(("untyped", self.attempt(self.encoding.encode, value, "it")))
        return self.seen

    def attempt(self, function, *args, **kwargs):
        try:
            return function(*args, **kwargs)
        except Exception as problem:  # noqa: BLE001 - any error must stay the same
            self.seen.append((type(problem).__name__, re.sub(r"0x[0-9a-f]+", "", str(problem))))

    def round_trip(self, codec, value):
        text, unset = codec.encode(value, "it"), self.unset.describe_unset([value])
        self.seen.append(("sent", text, unset))
        received = codec.decode(text, "it")
        if unset:
            self.unset.restore_unset([received], unset)
        self.seen.append(("received", self.encoding.dump(received), self.unset.describe_unset([received])))


@pytest.mark.filterwarnings("ignore::UserWarning")  # pydantic's, about values that do not fit
@pytest.mark.parametrize(("release", "by_columns"), [("b201ddc5", False), ("ea2b78c6", True)])
def test_values_keep_their_texts_warnings_and_errors(release, by_columns, tmp_path, monkeypatch):
    if by_columns:  # generated values are small
        monkeypatch.setattr("dida.functions.comparison.MIN_ITEMS_FOR_COLUMNS", 0)
        monkeypatch.setattr("dida.functions.json_text.MIN_CHARACTERS_FOR_COLUMNS", 0)
    with released_package(release, tmp_path) as package:
        compare(Side(package, monkeypatch), Side("dida", monkeypatch))


def observe_spared(side, *case):
    is_spared.set(True)
    return side.observe(*case)


def without_zones(seen):
    """Leave out the warnings about time zones, since a result of a new run keeps its zone."""
    return [each for each in seen if each[0] != "zone"]


def compare(old, new):
    kinds = set()
    for seed in range(SEEDS):
        source = Values(seed)
        try:
            annotation, make = source.shape(source.pick([1, 2, 2, 3]))
        except pydantic.PydanticUserError:  # a model cannot hold every class
            continue
        options = {"is_result": source.chance(0.5), "legacy": source.chance(0.05)}
        case = Any if source.chance(0.15) else annotation, options, [make() for _ in range(4)]

        expected = old.observe(*case)
        assert copy_context().run(observe_spared, new, *case) == expected, f"seed {seed}"
        observed = without_zones(new.observe(*case))
        if not any("two keys of a mapping would arrive" in str(each) for each in observed):
            assert observed == without_zones(expected), f"seed {seed}"
        kinds.update(each[0] for each in expected)
    assert kinds >= {"received", "warning", "zone", "InvalidValue"}
