"""One object for equal values."""

import msgspec

from dida.base.interning import MAX_INTERNED, interned
from dida.protocols.wire.records import Assignment, steps


def test_a_value_is_forgotten_after_many_others():
    first = interned(" ".join(["a", "name"]))
    assert interned(" ".join(["a", "name"])) is first
    for number in range(MAX_INTERNED):
        interned(str(number))
    assert interned(" ".join(["a", "name"])) is not first


def test_executed_steps_share_their_names_and_reasons():
    text = msgspec.json.encode(([Assignment("ship", 0, "w1", "host", 1)], {0: "least-active: w1 0"}))
    (first,), (second,) = (
        steps(*msgspec.json.decode(text, type=tuple[list[Assignment], dict[int, str]])) for _ in "12"
    )
    assert first.operator is second.operator
    assert first.worker is second.worker
    assert first.why is second.why
