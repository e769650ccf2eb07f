"""Which `[access]` tables keep a system from starting where Linux cannot identify accounts."""

import pytest

from dida.errors import UserError
from dida.supervisor import closing
from tests.supervisor.support import project as project
from tests.supervisor.support import reporter as reporter


@pytest.mark.parametrize("role", ["viewer", "runner"])
def test_a_lesser_role_for_everybody_does_not_make_everybody_an_admin(project, reporter, monkeypatch, role):
    written = project(f"[access]\n{role} = ['*']")
    monkeypatch.setattr(closing, "can_identify_accounts", lambda: False)
    monkeypatch.setattr("sys.platform", "linux")
    with pytest.raises(UserError, match="AF_NETLINK"):
        closing.enforceable_rules(written, reporter)
