"""A test's client in a project that names its `defaults`."""

import sys
from contextlib import contextmanager
from unittest.mock import patch

from dida.testing import local_client


@contextmanager
def client_with_defaults(folder, release):
    """The application has no tasks of its own, so the test can define them anywhere."""
    project = folder / release
    project.mkdir(exist_ok=True)
    (project / "dida.toml").write_text(f'[app]\nmodules = ["colorsys"]\ndefaults = "{release}"\n')
    with patch.object(sys, "path", list(sys.path)), local_client(str(project / "operators")) as client:
        yield client
