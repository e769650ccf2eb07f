"""A backup waits for a history that is being copied, for as long as the copy advances."""

import pytest

from dida.errors import Unavailable
from dida.supervisor.backup import source


@pytest.mark.parametrize("stalls_at", [None, 40.0])
def test_a_backup_gives_up_only_when_the_copy_has_stalled(stalls_at, monkeypatch):
    pauses = []
    monkeypatch.setattr(source, "monotonic", lambda: sum(pauses))
    monkeypatch.setattr(source, "sleep", pauses.append)
    monkeypatch.setattr(source, "stretched", lambda seconds: seconds)

    def attempt():
        if sum(pauses) < 100:
            raise Unavailable("it is copying", object={"progress": min(sum(pauses), stalls_at or 100) // 10})
        return "page"

    if stalls_at is None:
        assert source._despite_failover(attempt) == "page"
    else:
        with pytest.raises(Unavailable, match="no backup was made: it is copying"):
            source._despite_failover(attempt)
        assert sum(pauses) == pytest.approx(stalls_at + source.FAILOVER_TIMEOUT, abs=1)
