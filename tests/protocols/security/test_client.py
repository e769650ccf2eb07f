"""The TLS files of a client."""

import shutil

from dida.process.clock import utc
from dida.protocols.security.authority import LOOPBACK_HOSTS, create, issue
from dida.protocols.security.client import Access
from dida.protocols.security.identity import Identity


def test_a_renewed_certificate_is_reloaded(tmp_path):
    """While only one of its two files is replaced, the old pair stays in use."""
    create(tmp_path, "dida", utc())
    for name in ("old", "new"):
        issue(tmp_path, Identity("dida", "worker", name), utc(), LOOPBACK_HOSTS)
    access = Access.given(tmp_path / "old.pem")
    first = access.context
    assert access.current() is first
    shutil.copy(tmp_path / "new.pem", tmp_path / "old.pem")
    assert access.current() is first
    shutil.copy(tmp_path / "new.key", tmp_path / "old.key")
    assert access.current() is not first
