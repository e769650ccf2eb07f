"""The pytest fixture `dida_client`. pytest loads this module in every session, so it imports the rest on first use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from dida.client.sync import Client


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("dida_operators", "directory in which dida_client looks up operators by name", default="operators")


@pytest.fixture
def dida_client(pytestconfig: pytest.Config) -> Iterator[Client]:
    """A DIDA client whose runs execute in this process, with an empty in-memory storage and virtual time."""
    from dida.functions.resources import close_resources
    from dida.testing import local_client

    folder = pytestconfig.getini("dida_operators")
    in_root = pytestconfig.rootpath / folder
    with local_client(str(in_root if in_root.is_dir() else pytestconfig.invocation_params.dir / folder)) as client:
        yield client
    close_resources()
