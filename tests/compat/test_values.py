"""Values have the same texts, warnings and errors as in release 0.10.0. Run ids and replays depend on the texts.

VALUE_SEEDS in the environment sets the number of generated annotations.
"""

import os
import re
import subprocess
import sys
from importlib import import_module
from io import BytesIO
from typing import Any
from zipfile import ZipFile

import pydantic
import pytest

from tests.support.random_values import Values
from tools.harness.nodes import ROOT

RELEASE = "b201ddc5"
OLD = "released_dida"
SEEDS = int(os.environ.get("VALUE_SEEDS", "100"))


@pytest.fixture
def old_package(tmp_path, monkeypatch):
    """The release under another name, so that both sides get the very same objects in one process."""
    command = ["git", "archive", "--format=zip", "-0", f"--prefix={OLD}/", f"{RELEASE}:dida"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"the git history lacks {RELEASE}")

    with ZipFile(BytesIO(archive.stdout)) as source, ZipFile(tmp_path / "old.zip", "w") as renamed:
        for name in source.namelist():
            if name.endswith("/__init__.py"):
                renamed.writestr(name, "")
            elif name.endswith(".py"):
                renamed.writestr(name, re.sub(r"from dida\b", f"from {OLD}", source.read(name).decode()))
    monkeypatch.syspath_prepend(tmp_path / "old.zip")
    yield OLD
    for name in [name for name in sys.modules if name.startswith(OLD)]:
        del sys.modules[name]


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
def test_values_keep_their_texts_warnings_and_errors(old_package, monkeypatch):
    old, new = Side(old_package, monkeypatch), Side("dida", monkeypatch)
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
        assert new.observe(*case) == expected, f"seed {seed}"
        kinds.update(each[0] for each in expected)
    assert kinds >= {"received", "warning", "zone", "InvalidValue"}
