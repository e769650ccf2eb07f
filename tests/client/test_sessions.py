"""What a client of the storage keeps of what it has seen."""

from dida.base.versions import Version
from dida.client.storage.sessions import CausalContext, KnownValues


def test_a_run_keeps_short_values_up_to_a_limit() -> None:
    """The newest ones that fit; a long value is not kept, and ends what was kept of its key."""
    seen = CausalContext(versions={}, limits=KnownValues(value=5, run=12))
    for number, (key, value) in enumerate([("a", "12345"), ("b", "123456"), ("c", "123"), ("d", "1234")], 1):
        seen.keep(key, value, Version(number, 1))
    assert list(seen.found) == ["c", "d"]
    seen.keep("c", "too long", Version(5, 1))
    assert list(seen.found) == ["d"]


def test_nothing_is_kept_without_room() -> None:
    """With a limit of 0 each read asks a storage node."""
    seen = CausalContext(versions={}, limits=KnownValues(run=0))
    seen.keep("a", "v", Version(1, 1))
    assert not seen.found
