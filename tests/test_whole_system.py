"""The sweep of the whole system covers every verb that changes something, and its seeds repeat."""

from multiprocessing import get_context

import pytest

from dida.base.permissions import Permission
from dida.scheduler.server.node import SchedulerNode
from dida.storage.server.node import StorageNode
from tools.sweeps.whole_system.seeds import play
from tools.sweeps.whole_system.users import USERS, WITHOUT_USER

JUDGED = {verb for user in USERS.values() for verb in user.verbs}


def test_every_verb_that_changes_something_has_a_user_or_a_reason():
    verbs = SchedulerNode.vocabulary | StorageNode.vocabulary
    changing = {verb for verb, kind in verbs.items() if kind.permission in (Permission.RUNNER, Permission.ADMIN)}
    assert changing - JUDGED == set(WITHOUT_USER)


@pytest.mark.system
def test_a_seed_repeats_exactly_and_its_users_send_their_verbs():
    with get_context("spawn").Pool(2, maxtasksperchild=1) as pool:
        first, second = pool.starmap(play, [(1, sorted(USERS))] * 2, chunksize=1)
    assert first.fingerprint == second.fingerprint
    assert first.findings == {}
    assert JUDGED - first.verbs == set()
