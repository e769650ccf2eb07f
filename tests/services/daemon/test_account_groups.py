"""Under `twistd --uid`, root tries the service's files with the groups that the service will have."""

import os
import pwd

import pytest

from dida.services.daemon.account import account_of, acting_as

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch accounts")

GROUP_OF_ROOT = 54322


def test_root_swaps_its_supplementary_groups_for_those_of_the_account_and_back():
    account = account_of({"uid": pwd.getpwnam("nobody").pw_uid})
    original = os.getgroups()
    os.setgroups([GROUP_OF_ROOT])
    try:
        with acting_as(account):
            during = os.getgroups()
        after = os.getgroups()
    finally:
        os.setgroups(original)

    assert set(during) == set(os.getgrouplist("nobody", account.gid))
    assert after == [GROUP_OF_ROOT]
